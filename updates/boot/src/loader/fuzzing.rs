//! The fuzzing entry point for the parsers of boot menus.

use super::entry::{with_trial_boot_parameters, without_trial_boot_parameters};
use super::grub::menu;

/// Parses `text` as a GRUB menu. Also asserts that the parameters of a trial boot can be removed from
/// `text` without a trace.
pub fn read_menu(text: &str) {
    const PARAMETER: &str = "smartup.trial_boot=1";

    let default = menu::default_setting(text).unwrap_or_default();
    menu::selected_kernel(text, &default);
    for entry in menu::entries(text) {
        menu::trial_boot_commands(&entry, PARAMETER);
    }

    let own = without_trial_boot_parameters(text);
    if !own.contains("smartup.trial_boot=") {
        let trial_boot = with_trial_boot_parameters(&own, PARAMETER);
        assert_eq!(without_trial_boot_parameters(&trial_boot), own);
    }
}
