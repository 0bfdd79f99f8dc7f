//! Shifts the wall clock for the processes of a host.
//!
//! The hosts share the machine's clock, and a time namespace can shift only the monotonic clocks.
//! However, processes read the time through a function that the kernel maps into every process (the
//! vDSO, see vdso(7)). While the host is frozen, this module replaces that function in every
//! process of the host. The replacement makes the system call and adds an offset to the result.
//!
//! The shift applies to `CLOCK_REALTIME` as read by Go, Rust and glibc. Processes that start later
//! see the real time. Kernel timestamps, for example of files, are not shifted either.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

/// The name of the vDSO function that returns the time.
const FUNCTION: &[u8] = b"__vdso_clock_gettime";

/// The offset and original machine code of `clock_gettime` in the vDSO. Both are identical in every
/// process on the machine.
pub(crate) struct Function {
    offset: u64,
    code: Vec<u8>,
}

impl Function {
    /// Locates `clock_gettime` in the vDSO of the current process.
    pub(crate) fn find() -> Result<Self> {
        ensure!(
            std::env::consts::ARCH == "x86_64",
            "the lab can shift the clock on x86_64 only"
        );
        let process = Path::new("/proc/self");
        let (start, size) = vdso(process)?.context("this process has no vDSO")?;
        let mut image = vec![0; size];
        File::open(process.join("mem"))?
            .read_exact_at(&mut image, start)
            .context("cannot read the vDSO")?;
        let (offset, size) = symbol(&image).context("the vDSO has no clock_gettime")?;
        let code = image
            .get(offset..offset + size)
            .context("clock_gettime is located outside the vDSO")?
            .to_vec();
        ensure!(
            code.len() >= shifted(0).len(),
            "the vDSO's clock_gettime is too short to be replaced"
        );
        Ok(Self {
            offset: offset.try_into()?,
            code,
        })
    }

    /// Returns `true` if no thread of the stopped process `pid` is executing `clock_gettime`, so
    /// that the function can be replaced safely.
    pub(crate) fn is_safe_to_patch(&self, pid: u32) -> Result<bool> {
        let process = format!("/proc/{pid}");
        let Some((start, _)) = vdso(Path::new(&process))? else {
            return Ok(true);
        };
        let inside = start + self.offset..start + self.offset + u64::try_from(self.code.len())?;
        for thread in fs::read_dir(format!("{process}/task"))? {
            // The last field is the instruction pointer (proc_pid_syscall(5)).
            let state = fs::read_to_string(thread?.path().join("syscall"))?;
            let counter = state
                .split_whitespace()
                .last()
                .and_then(|word| u64::from_str_radix(word.trim_start_matches("0x"), 16).ok());
            if counter.is_none_or(|counter| inside.contains(&counter)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Shifts the clock of a stopped process by `seconds`. A value of 0 restores the original vDSO
    /// function.
    pub(crate) fn shift(&self, pid: u32, seconds: i64) -> Result<()> {
        let process = format!("/proc/{pid}");
        let Some((start, _)) = vdso(Path::new(&process))? else {
            return Ok(());
        };
        let mut code = self.code.clone();
        if seconds != 0 {
            let replaced = shifted(seconds);
            code.splice(..replaced.len(), replaced);
        }
        let memory = File::options().write(true).open(format!("{process}/mem"))?;
        memory
            .write_all_at(&code, start + self.offset)
            .with_context(|| format!("cannot shift the clock of process {pid}"))
    }
}

/// Returns machine code for `clock_gettime(edi, rsi)` that makes the system call, and adds
/// `seconds` to the result for `CLOCK_REALTIME`.
fn shifted(seconds: i64) -> Vec<u8> {
    let syscall = [0xb8, 0xe4, 0, 0, 0, 0x0f, 0x05]; // mov eax, 228 (clock_gettime); syscall
    let skip = [0x85, 0xff, 0x75, 0x0d]; // test edi, edi (CLOCK_REALTIME is 0); jnz to the ret
    let add = [0x48, 0xb9]; // movabs rcx, …
    let rest = [0x48, 0x01, 0x0e, 0xc3]; // add [rsi], rcx; ret
    [
        syscall.as_slice(),
        &skip,
        &add,
        &seconds.to_le_bytes(),
        &rest,
    ]
    .concat()
}

/// Returns the start address and size of the vDSO of a process. Returns `None` if the process has
/// no vDSO or has exited.
fn vdso(process: &Path) -> Result<Option<(u64, usize)>> {
    let maps = match fs::read_to_string(process.join("maps")) {
        Ok(maps) => maps,
        // The process has exited.
        Err(error)
            if error.kind() == std::io::ErrorKind::NotFound
                || error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) =>
        {
            return Ok(None);
        }
        Err(error) => {
            return Err(error).with_context(|| format!("cannot read {}/maps", process.display()));
        }
    };
    let range = maps
        .lines()
        .find(|line| line.ends_with("[vdso]"))
        .and_then(|line| line.split(' ').next()?.split_once('-'));
    let Some((start, end)) = range else {
        return Ok(None);
    };
    let (start, end) = (
        u64::from_str_radix(start, 16)?,
        u64::from_str_radix(end, 16)?,
    );
    Ok(Some((start, end.saturating_sub(start).try_into()?)))
}

/// Returns the offset and size of `clock_gettime` in a 64-bit ELF image (elf(5)).
fn symbol(image: &[u8]) -> Option<(usize, usize)> {
    let number = |at: usize, size: usize| -> Option<usize> {
        let bytes = image.get(at..at.checked_add(size)?)?;
        usize::try_from(
            bytes
                .iter()
                .rev()
                .fold(0_u64, |all, byte| all << 8 | u64::from(*byte)),
        )
        .ok()
    };
    let (headers, count) = (number(32, 8)?, number(56, 2)?);
    // Type 2 is PT_DYNAMIC.
    let dynamic = (0..count)
        .map(|n| headers + 56 * n)
        .find(|at| number(*at, 4) == Some(2))?;
    let dynamic = number(dynamic + 8, 8)?;
    let entry = |tag| {
        (dynamic..image.len())
            .step_by(16)
            .find(|at| number(*at, 8) == Some(tag))
    };
    // Tag 6 is DT_SYMTAB, and tag 5 is DT_STRTAB. The addresses are offsets, because the vDSO is
    // linked at address 0.
    let (symbols, names) = (number(entry(6)? + 8, 8)?, number(entry(5)? + 8, 8)?);
    let is_function = |at: &usize| {
        let name = number(*at, 4).and_then(|name| image.get(names.checked_add(name)?..));
        name.is_some_and(|name| name.starts_with(FUNCTION) && name.get(FUNCTION.len()) == Some(&0))
    };
    let at = (symbols..image.len()).step_by(24).find(is_function)?;
    Some((number(at + 8, 8)?, number(at + 16, 8)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_clock_gettime_in_the_vdso() {
        let function = Function::find().unwrap();
        assert!(function.offset > 0 && function.code.len() > shifted(1).len());
        assert_eq!(shifted(-1).len(), 25);
    }
}
