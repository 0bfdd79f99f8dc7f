//! smartup builds highly available k3s clusters and keeps their hosts patched.

mod commands;
mod exit;
mod local;
mod logging;
mod output;
mod signals;

use std::ffi::OsStr;
use std::process::ExitCode;

use engine::Error;

use crate::commands::parse_command_line;

fn main() -> ExitCode {
    lifecycle::operator_image::set_build_id(env!("SMARTUP_BUILD_ID"));
    // The process memory can contain cluster secrets.
    let _ = engine::platform::protect_memory();
    let args: Vec<_> = std::env::args_os().collect();
    let cli = parse_command_line(&args).unwrap_or_else(|e| e.exit());
    if let Err(e) = logging::init_logging(&cli) {
        return exit::report_error(&e);
    }
    // All TLS connections use one crypto provider. The call fails only if a provider is already
    // set.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cli.worker_threads())
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            return exit::report_error(&Error::failed("cannot start the async runtime").because(e));
        }
    };
    let result = runtime.block_on(async {
        // Many commands do not need k3s on this host. A job that needs k3s reports the error.
        // Every job loads the installation itself, so `smartup node` does not load it here.
        if !cli.serves_job()
            && let Err(error) = Box::pin(k3s::Installation::load()).await
        {
            tracing::debug!("cannot identify the k3s installation: {}", error.chain());
        }
        let result = commands::run_command(cli).await;
        let arguments: Vec<_> = std::env::args_os().skip(1).collect();
        let command_line = format!("smartup {}", arguments.join(OsStr::new(" ")).display());
        engine::log_run(&command_line, None, result.as_ref().err()).await;
        result
    });
    match result {
        Ok(code) => code,
        Err(e) => exit::report_error(&e),
    }
}
