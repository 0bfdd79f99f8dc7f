//! A model of `systemctl show` and of `systemd-detect-virt`.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use system::{CommandOutput, Commands, Result};

/// A unit, the name of a property, and the value.
pub type Property = (&'static str, &'static str, &'static str);

/// The tools of systemd. The property `Container` of any unit makes the host a container, and the
/// property `Error` makes every command fail.
pub struct Tools(pub Vec<Property>);

#[async_trait]
impl Commands for Tools {
    async fn run(&self, binary: &str, args: &[&OsStr], _: Duration) -> Result<CommandOutput> {
        let args: Vec<&str> = args.iter().map(|arg| arg.to_str().unwrap()).collect();
        let has = |name: &str| self.0.iter().any(|property| property.1 == name);

        let mut values = Vec::new();
        if let ["show", "--value", "--property", names, "--", units @ ..] = &args[..] {
            for (unit, name, value) in &self.0 {
                if units.contains(unit) && names.split(',').any(|asked| asked == *name) {
                    values.push(*value);
                }
            }
        }

        let fails = has("Error") || (binary == "systemd-detect-virt" && !has("Container"));
        Ok(CommandOutput {
            code: Some(i32::from(fails)),
            stdout: values.join("\n"),
            stderr: String::new(),
        })
    }

    fn which(&self, _: &OsStr) -> Option<PathBuf> {
        None
    }
}
