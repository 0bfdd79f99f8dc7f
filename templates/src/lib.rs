//! Templates with typed contexts for the files that smartup writes.
//!
//! Each component has a module, and each template has a context struct. Only HTML templates are
//! escaped. In all other templates, the type of each field must exclude values that would break the
//! syntax of the file (see the `cluster` crate).

use serde::Serialize;

pub mod boot;
pub mod daemon;
pub mod firewall;
pub mod health;
pub mod k3s;
pub mod keepalived;
pub mod kernel;
pub mod operator;
pub mod snapshot;
pub mod status_page;

/// An error in rendering a template. The cause is a bug in the template or its context, never user
/// input.
#[derive(Debug, thiserror::Error)]
#[error("cannot render the template {name}")]
pub struct RenderError {
    name: &'static str,
    #[source]
    source: Box<tera::Error>,
}

fn render_template(
    name: &'static str,
    text: &str,
    context: &impl Serialize,
) -> Result<String, RenderError> {
    render_context(name, text, tera::Context::from_serialize(context))
}

/// Renders one template with a serialized context. This part of [`render_template`] is not generic,
/// so that all context types share one copy.
fn render_context(
    name: &'static str,
    text: &str,
    context: Result<tera::Context, tera::Error>,
) -> Result<String, RenderError> {
    let fail = |e| RenderError {
        name,
        source: Box::new(e),
    };
    let mut tera = tera::Tera::default();
    tera.autoescape_on([".html"]);
    tera.add_raw_template(name, text).map_err(fail)?;
    let context = context.map_err(fail)?;
    tera.render(name, &context).map_err(fail)
}
