//! smartup patches the hosts of a Kubernetes cluster, and can also build a k3s cluster.

mod commands;
mod exit;
mod local;
mod logging;
mod output;
mod release;
mod signals;

use std::ffi::OsStr;
use std::process::ExitCode;

use system::{Error, Machine};

use crate::commands::parse_command_line;

/// The version and the build ID. The lab tests replace this string in a copy of the binary to get a
/// second build without compiling.
const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), "-", env!("SMARTUP_BUILD_ID"));

fn main() -> ExitCode {
    system::version::set_build(BUILD);
    // The process memory can contain cluster secrets.
    let _ = system::platform::protect_memory();

    let args: Vec<_> = std::env::args_os().collect();
    let cli = parse_command_line(&args).unwrap_or_else(|e| e.exit());

    if let Err(e) = logging::init_logging(&cli) {
        return exit::report_error(&e);
    }
    kubernetes::install_tls_provider();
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

    let machine = Machine::local();
    let result = tokio::task::LocalSet::new().block_on(&runtime, async {
        let result = commands::run_command(&machine, cli).await;
        let arguments: Vec<_> = std::env::args_os().skip(1).collect();
        let command_line = format!("smartup {}", arguments.join(OsStr::new(" ")).display());
        system::log_run(&machine, &command_line, None, result.as_ref().err()).await;
        result
    });

    match result {
        Ok(code) => code,
        Err(e) => exit::report_error(&e),
    }
}

#[cfg(test)]
#[cfg(all(target_os = "linux", target_env = "gnu", target_arch = "x86_64"))]
mod tests {
    use std::process::Command;

    fn stdout(command: &mut Command) -> String {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The test binary has the same linker flags from the build script as smartup.
    #[test]
    fn the_binary_can_run_in_the_operator_image() {
        let binary = std::env::current_exe().unwrap();

        updates_installer::image::StaticBinary::read(&binary).unwrap();
    }

    #[test]
    fn relocations_are_packed_if_glibc_supports_the_format() {
        let version = stdout(Command::new("getconf").arg("GNU_LIBC_VERSION"));
        let minor: u32 = version.trim().split('.').nth(1).unwrap().parse().unwrap();

        let binary = std::env::current_exe().unwrap();
        let sections = stdout(Command::new("readelf").arg("--sections").arg(binary));

        assert_eq!(sections.contains(".relr.dyn"), minor >= 36, "{sections}");
    }
}
