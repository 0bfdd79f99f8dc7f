//! `smartup updates window`: maintenance windows.

use clap::{Args, Subcommand};
use cluster::console::Console as _;
use cluster::updates::client::REQUEST_TIMEOUT;
use cluster::updates::edits::patch_manager;
use cluster::updates::windows::{format_windows, list_windows};
use jiff::Zoned;
use system::Result;
use updates_api::edit::{ManagerEdit, WindowSelector};
use updates_api::{CronSchedule, MaintenanceWindow, TimeZoneName, WindowDuration};

use super::{WithDryRun, WithTarget, parse_argument, print_line};
use crate::output;

#[derive(Debug, Args)]
pub struct WindowCommand {
    #[command(subcommand)]
    command: WindowAction,
}

#[derive(Debug, Subcommand)]
enum WindowAction {
    /// Add a maintenance window
    ///
    /// Updates start only while a maintenance window is open. If the cluster config has an
    /// `updates` key, add the window to the config instead of using this command. `smartup apply`
    /// removes windows that the config does not list.
    ///
    /// To exclude date ranges such as holidays, set `blackouts` in the update settings.
    #[command(after_help = "\
Examples:
  # Allow updates on weekdays from 01:00 to 02:30, Berlin time
  smartup updates window add '0 1 * * 1-5' 1h30m --time-zone Europe/Berlin

  # Allow updates on the second Sunday of each month. SUN#L is the last Sunday
  smartup updates window add '0 1 * * SUN#2' 4h")]
    Add(WithDryRun<AddWindowCommand>),
    /// List the maintenance windows with their next three start times
    #[command(after_help = "\
Examples:
  # List the windows
  smartup updates window list")]
    List(WithTarget<ListWindowsCommand>),
    /// Remove a maintenance window
    ///
    /// Removing the last window requires --any-time, because updates can then start immediately.
    /// To pause updates, run `smartup updates suspend`.
    #[command(after_help = "\
Examples:
  # Remove a window
  smartup updates window remove '0 1 * * 1-5'

  # Remove one of several windows that have the same schedule
  smartup updates window remove '0 1 * * 1-5' 1h30m --time-zone Europe/Berlin")]
    Remove(WithDryRun<RemoveWindowCommand>),
}

#[derive(Debug, Args)]
struct AddWindowCommand {
    /// Start of the window as a cron expression, e.g. '0 1 * * 1-5' for 01:00 on weekdays
    #[arg(value_parser = parse_argument::<CronSchedule>)]
    schedule: CronSchedule,
    /// Length of the window, e.g. 1h30m
    #[arg(value_parser = parse_argument::<WindowDuration>)]
    duration: WindowDuration,
    /// Time zone of the schedule, e.g. Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = parse_argument::<TimeZoneName>)]
    time_zone: Option<TimeZoneName>,
}

#[derive(Debug, Args)]
struct ListWindowsCommand {
    #[command(flatten)]
    format: output::FormatArgs,
}

#[derive(Debug, Args)]
struct RemoveWindowCommand {
    /// Cron expression of the window, as listed by `smartup updates window list`
    #[arg(value_parser = parse_argument::<CronSchedule>)]
    schedule: CronSchedule,
    /// Length of the window, to select one of several windows with the same schedule
    #[arg(value_parser = parse_argument::<WindowDuration>)]
    duration: Option<WindowDuration>,
    /// Time zone of the window, to select one of several windows with the same schedule
    #[arg(long, value_name = "ZONE", value_parser = parse_argument::<TimeZoneName>)]
    time_zone: Option<TimeZoneName>,
    /// Allow the removal of the last window, so that updates and reboots can start at any time
    #[arg(long)]
    any_time: bool,
}

impl WindowCommand {
    pub async fn run(self) -> Result<()> {
        let (edit, api) = match self.command {
            WindowAction::Add(WithDryRun { command, api }) => {
                if let Some(warning) = command.schedule.warning() {
                    output::Terminal.warn(&warning);
                }
                let window = MaintenanceWindow {
                    schedule: command.schedule,
                    duration: command.duration,
                    time_zone: command.time_zone,
                };
                (ManagerEdit::AddWindow(window), api)
            }
            WindowAction::Remove(WithDryRun { command, api }) => {
                let selector = WindowSelector {
                    schedule: command.schedule,
                    duration: command.duration,
                    time_zone: command.time_zone,
                };
                let any_time = command.any_time;
                (ManagerEdit::RemoveWindow { selector, any_time }, api)
            }
            WindowAction::List(WithTarget { command, target }) => {
                let objects = target.open_objects(REQUEST_TIMEOUT).await?;
                let spec = objects.read_manager().await?.spec;
                let now = Zoned::now();
                let windows = list_windows(&spec, now.timestamp());
                return output::print_data(&windows, command.format.output, |_| {
                    format_windows(&spec, &now)
                });
            }
        };

        let objects = api.into_target().open_objects(REQUEST_TIMEOUT).await?;
        patch_manager(&objects, &[edit], print_line).await
    }
}
