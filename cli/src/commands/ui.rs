//! `smartup ui`: serves the controller's status page on localhost through port forwarding.

use std::io::{IsTerminal as _, Write as _};
use std::path::Path;
use std::process::{ExitCode, Stdio};

use clap::Args;
use system::Result;
use tempfile::NamedTempFile;
use updates_client::status_page::{PageProxy, REQUEST_TIMEOUT, listen};

use super::api_target::ApiTargetArgs;
use crate::output;
use crate::signals::stop_on_signal;

/// Open the status page in a browser (requires the operator)
///
/// The page comes from the smartup operator, which `smartup enable-updates` installs. The read-only
/// page shows the nodes, updates, maintenance windows, missing security fixes, etcd, certificates
/// and snapshots. This command makes the page available on 127.0.0.1 under a random path until you
/// press Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Open the status page
  smartup ui

  # Serve the page on a fixed port, and only print the URL
  smartup ui --context production --port 8081 --no-browser")]
pub struct UiCommand {
    /// Local port to listen on [default: a free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the URL without opening a browser
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    api: ApiTargetArgs,
}

impl UiCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let listener = listen(self.port.unwrap_or(0)).await?;
        let proxy = PageProxy::connect(self.api.open_client(REQUEST_TIMEOUT).await?).await?;
        let stop = stop_on_signal()?;
        let url = proxy.url(&listener)?;
        output::print_line(&url)?;
        anstream::eprintln!("Serving the status page. Press Ctrl-C to stop.");
        let _redirect = if self.no_browser {
            None
        } else {
            open_browser(&url)
        };
        proxy.serve(&listener, &stop).await?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Opens `url` in the default browser if a graphical session exists and stdout is a terminal. The URL is
/// already printed, so errors are ignored. Returns the file that the browser reads, until it is dropped.
fn open_browser(url: &str) -> Option<NamedTempFile> {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    let (opener, has_desktop) = if system::platform::IS_LINUX {
        ("xdg-open", has_display)
    } else {
        ("open", true)
    };
    if !has_desktop || !std::io::stdout().is_terminal() {
        return None;
    }

    // A browser in a snap can read neither /tmp nor hidden files.
    let redirect = write_redirect(&std::env::home_dir()?, url).ok()?;

    // The separate process group keeps Ctrl-C from stopping the browser.
    let _ = system::child_command(opener)
        .arg(redirect.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    Some(redirect)
}

/// Writes a private page that redirects to `url`. As an argument of the browser, the token in the URL
/// would be visible to other users.
fn write_redirect(directory: &Path, url: &str) -> std::io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new()
        .prefix("smartup-ui-")
        .suffix(".html")
        .tempfile_in(directory)?;
    writeln!(
        file,
        r#"<!doctype html><meta http-equiv="refresh" content="0; url={url}">"#
    )?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_the_user_can_read_the_token() {
        let directory = tempfile::tempdir().unwrap();
        let file = write_redirect(directory.path(), "http://127.0.0.1:8081/the-token/").unwrap();

        let page = std::fs::read_to_string(file.path()).unwrap();
        assert!(
            page.contains("url=http://127.0.0.1:8081/the-token/"),
            "{page}"
        );
        let mode = file.as_file().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
