//! Passes flags to the linker. Unlike `.cargo/config.toml`, a build script also applies to
//! `cargo install --git`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// rustc requests these libraries as shared libraries. The linker finds a linker script under each
/// name first, and the script names the static libraries instead.
const STATIC_LIBRARIES: [(&str, &str); 7] = [
    ("libc.so", "GROUP(-l:libc.a -lgcc_eh -lgcc)"),
    ("libdl.so", "INPUT(-l:libdl.a)"),
    ("libgcc_s.so", "INPUT(-lgcc_eh -lgcc)"),
    ("libm.so", "INPUT(-l:libm.a)"),
    ("libpthread.so", "INPUT(-l:libpthread.a)"),
    ("librt.so", "INPUT(-l:librt.a)"),
    ("libutil.so", "INPUT(-l:libutil.a)"),
];
const STATIC_PIE: &str = "-static-pie";
const EMPTY_PROBE: &str = "int main(void) { return 0; }\n";

/// A process reads its entire relocation table at startup, and those pages stay resident. Without
/// this flag, the table of the release binary has 3.4 MiB.
const PACK_RELOCATIONS: &str = "-Wl,-z,pack-relative-relocs";
/// C source code that requires glibc 2.36 or later. That version added packed relocations.
const GLIBC_PROBE: &str = "#include <features.h>
_Static_assert(__GLIBC_PREREQ(2, 36), \"glibc is too old\");
int main(void) { return 0; }
";

/// Links the binary statically, and packs the relocations if the toolchain supports that format.
pub fn configure() -> io::Result<()> {
    // Without a linker for the target, Cargo can only check the code.
    let Some(linker) = linker()? else {
        return Ok(());
    };

    let is_static = variable("CARGO_CFG_TARGET_FEATURE")?.contains("crt-static");
    if variable("CARGO_CFG_TARGET_OS")? == "linux" && !is_static {
        link_statically(&linker)?;
    }

    // An older linker only warns about the flag.
    let flags = [PACK_RELOCATIONS, "-Wl,--fatal-warnings"];
    if links(&linker, GLIBC_PROBE, &flags)? {
        println!("cargo::rustc-link-arg={PACK_RELOCATIONS}");
    }
    Ok(())
}

/// The binary runs on other hosts, and in an image without libraries.
fn link_statically(linker: &str) -> io::Result<()> {
    if !links(linker, EMPTY_PROBE, &[STATIC_PIE])? {
        println!(
            "cargo::error=`{linker} {STATIC_PIE}` cannot link a static binary; install the static C library, \
             which is the package glibc-static on Fedora and RHEL, and glibc-devel-static on SUSE"
        );
        return Ok(());
    }

    let directory = out_directory()?.join("static");
    fs::create_dir_all(&directory)?;
    for (name, script) in STATIC_LIBRARIES {
        fs::write(directory.join(name), script)?;
    }
    println!("cargo::rustc-link-arg-bins=-L{}", directory.display());
    println!("cargo::rustc-link-arg-bins={STATIC_PIE}");
    Ok(())
}

fn linker() -> io::Result<Option<String>> {
    let is_native = variable("TARGET")? == variable("HOST")?;
    let configured = env::var("RUSTC_LINKER").ok();
    Ok(configured.or_else(|| is_native.then(|| "cc".to_owned())))
}

/// Returns whether `linker` builds a binary from the C source code `probe`.
fn links(linker: &str, probe: &str, flags: &[&str]) -> io::Result<bool> {
    let source = out_directory()?.join("probe.c");
    fs::write(&source, probe)?;

    let output = Command::new(linker)
        .args(flags)
        .args([Path::new("-o"), &source.with_extension(""), &source])
        .output()
        .map_err(|error| io::Error::other(format!("cannot run {linker}: {error}")))?;
    Ok(output.status.success())
}

fn out_directory() -> io::Result<PathBuf> {
    variable("OUT_DIR").map(PathBuf::from)
}

fn variable(name: &str) -> io::Result<String> {
    env::var(name).map_err(io::Error::other)
}
