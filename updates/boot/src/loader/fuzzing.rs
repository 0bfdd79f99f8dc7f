//! The fuzzing entry point for the parsers of boot menus.

use super::entry::{with_trial_boot_parameters, without_trial_boot_parameters};
use super::grub;

/// Parses `text` as a GRUB menu. Also asserts that the parameters of a trial boot can be removed from
/// `text` without a trace.
pub fn read_menu(text: &str) {
    const PARAMETER: &str = "smartup.trial_boot=1";

    grub::read_config(text, PARAMETER);

    let own = without_trial_boot_parameters(text);
    if !own.contains("smartup.trial_boot=") {
        let trial_boot = with_trial_boot_parameters(&own, PARAMETER);
        assert_eq!(without_trial_boot_parameters(&trial_boot), own);
    }
}
