//! Renders the operator's Kubernetes manifest and Helm chart.

use system::{Context as _, Error, Result};
use templates::operator::OptionalPart;
use updates_api::{PlanNamespace, api, names, upgrade_plan};

use crate::image::ImageReference;

/// The optional parts of the operator manifest, which not every cluster needs.
#[derive(Debug, Clone, Default)]
pub struct ManifestOptions {
    /// True if the controller may delete pods, which bypasses PodDisruptionBudgets. Only
    /// `drain.disableEviction` needs this permission.
    pub pod_deletion: bool,
    /// True if the controller may create Jobs, and therefore arbitrary pods, in the operator's
    /// namespace. Only `hooks.preDrainJob` and `hooks.postUpdateJob` need this permission.
    pub job_hooks: bool,
    /// The namespace in which the controller runs upgrade Plans (`upgrade.cattle.io`). `None`
    /// disables upgrade Plans.
    pub plans: Option<PlanNamespace>,
}

/// Renders the objects that upgrade Plans need in addition to the operator, as YAML documents in
/// apply order. The objects remain when the operator is uninstalled, because the user's Plans
/// depend on the objects.
///
/// # Errors
/// Fails only because of a bug in smartup.
pub fn render_plans_manifest(namespace: &PlanNamespace) -> Result<String> {
    let internal =
        "internal error: cannot render the manifest for upgrade Plans (please report this bug)";
    let definition = serde_saphyr::to_string(&upgrade_plan::plan_crd()).context(internal)?;
    let manifest = templates::operator::PlansTemplate {
        version: crate::VERSION,
        namespace: namespace.as_str(),
        definition: definition.trim_end(),
    };
    manifest
        .render()
        .map_err(|e| Error::failed(internal).because(e))
}

/// Renders the operator manifest as YAML documents in apply order.
///
/// # Errors
/// Fails only because of a bug in smartup.
pub fn render_manifest(image: &ImageReference, options: &ManifestOptions) -> Result<String> {
    render_documents(&VariableParts {
        version: image.version(),
        image: &image.to_string(),
        pull_policy: image.pull_policy(),
        is_chart: false,
        pod_deletion: (options.pod_deletion || options.plans.is_some()).then(OptionalPart::default),
        job_hooks: options.job_hooks.then(OptionalPart::default),
        plans: options.plans.as_ref().map(PlanNamespace::as_str),
    })
}

/// Renders the operator as a Helm chart without support for upgrade Plans. Returns the path within
/// the chart and the content of each file.
///
/// # Errors
/// Fails only because of a bug in smartup.
pub fn render_chart(image: &ImageReference) -> Result<Vec<(&'static str, String)>> {
    let (repository, tag) = image.repository_and_tag();
    let (major, minor) = crate::supported::OLDEST_FOR_OPERATOR;
    let chart = templates::operator::ChartTemplate {
        oldest_kubernetes: &format!("{major}.{minor}"),
        version: crate::VERSION,
        namespace: names::NAMESPACE,
        group: names::GROUP,
        repository,
        tag,
    };
    let mut files = chart
        .render()
        .map_err(|e| {
            Error::failed("internal error: cannot render the Helm chart (please report this bug)")
                .because(e)
        })?
        .to_vec();

    let manifest = render_documents(&VariableParts {
        version: image.version(),
        image: IMAGE_BY_VALUE,
        pull_policy: PULL_POLICY_BY_VALUE,
        is_chart: true,
        pod_deletion: Some(OptionalPart::of_chart("{{- if .Values.podDeletion }}")),
        job_hooks: Some(OptionalPart::of_chart("{{- if .Values.jobHooks }}")),
        plans: None,
    })?;
    files.push(("templates/operator.yaml", manifest));

    // Helm installs this directory before it validates the UpdateManager, and never uninstalls it.
    files.push(("crds/crds.yaml", render_crds()?.join("\n---\n") + "\n"));
    Ok(files)
}

/// The Helm template expression that builds the operator's image reference from the chart's values.
const IMAGE_BY_VALUE: &str =
    "{{ .Values.image.repository }}{{ with .Values.image.tag }}:{{ . }}{{ end }}";

/// The Helm template expression that takes the image pull policy from the chart's values. The
/// default follows [`ImageReference::pull_policy`].
const PULL_POLICY_BY_VALUE: &str = "{{ .Values.image.pullPolicy | default \
    (hasPrefix \"smartup.local/\" .Values.image.repository | ternary \"Never\" \"IfNotPresent\") }}";

/// The template inputs that differ between variants of the operator manifest.
struct VariableParts<'a> {
    version: &'a str,
    image: &'a str,
    pull_policy: &'a str,
    is_chart: bool,
    pod_deletion: Option<OptionalPart<'a>>,
    job_hooks: Option<OptionalPart<'a>>,
    plans: Option<&'a str>,
}

/// Returns each CRD of the operator as YAML without a final line break.
fn render_crds() -> Result<Vec<String>> {
    let internal = "internal error: cannot render the CRDs (please report this bug)";
    let mut texts = Vec::new();
    for crd in api::crds() {
        let text = serde_saphyr::to_string(&crd).context(internal)?;
        texts.push(text.trim_end().to_owned());
    }
    Ok(texts)
}

/// Renders the manifest template as YAML documents in apply order.
fn render_documents(parts: &VariableParts<'_>) -> Result<String> {
    let internal = "internal error: cannot render the operator manifest (please report this bug)";
    let crds = if parts.is_chart {
        Vec::new()
    } else {
        render_crds()?
    };

    let manifest = templates::operator::ManifestTemplate {
        version: parts.version,
        namespace: names::NAMESPACE,
        group: names::GROUP,
        crds: &crds,
        crd_names: &api::crds()
            .iter()
            .map(kube::ResourceExt::name_any)
            .collect::<Vec<_>>(),
        job: &format!("{}{}", names::JOB_PREFIX, parts.version),
        lease: names::CONTROLLER_LEASE,
        port: names::METRICS_PORT,
        image: parts.image,
        pull_policy: parts.pull_policy,
        is_chart: parts.is_chart,
        pod_deletion: parts.pod_deletion,
        job_hooks: parts.job_hooks,
        plans: parts.plans,
    };
    manifest
        .render()
        .map_err(|e| Error::failed(internal).because(e))
}

#[cfg(test)]
mod tests;
