//! The fuzzing entry point for the parsers of boot menus.

use super::entry::{with_trial_parameters, without_trial_parameters};
use super::grub_menu;

/// Parses `text` as a GRUB menu. Also asserts that the parameters of a trial can be removed from
/// `text` without a trace.
pub fn read_menu(text: &str) {
    const PARAMETER: &str = "smartup.trial=1";

    let default = grub_menu::default_setting(text).unwrap_or_default();
    grub_menu::selected_kernel(text, &default);
    for entry in grub_menu::entries(text) {
        grub_menu::trial_commands(&entry, PARAMETER);
    }

    let own = without_trial_parameters(text);
    if !own.contains("smartup.trial=") {
        let trial = with_trial_parameters(&own, PARAMETER);
        assert_eq!(without_trial_parameters(&trial), own);
    }
}
