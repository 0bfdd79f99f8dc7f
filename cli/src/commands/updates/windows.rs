//! `smartup updates window`: maintenance windows.

use clap::{Args, Subcommand};
use control::updates::client::REQUEST_TIMEOUT;
use control::updates::edits::patch_manager;
use control::updates::windows::{format_windows, list_windows};
use engine::Result;
use jiff::Zoned;
use updates::edit::{ManagerEdit, WindowSelector};
use updates::{CronSchedule, MaintenanceWindow, TimeZoneName, WindowDuration};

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
    #[command(after_help = "\
Examples:
  # Allow updates on weekdays from 01:00 to 02:30, Berlin time
  smartup updates window add '0 1 * * 1-5' 1h30m --time-zone Europe/Berlin")]
    Add(WithDryRun<AddWindowCommand>),
    /// List the maintenance windows with their next three start times
    #[command(after_help = "\
Examples:
  # List the windows
  smartup updates window list")]
    List(WithTarget<ListWindowsCommand>),
    /// Remove a maintenance window
    ///
    /// If you remove the last window, updates can start at any time. To pause updates, run
    /// `smartup updates suspend`.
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
}

impl WindowCommand {
    pub async fn run(self) -> Result<()> {
        let (edit, api) = match self.command {
            WindowAction::Add(WithDryRun { command, api }) => {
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
                (ManagerEdit::RemoveWindow(selector), api)
            }
            WindowAction::List(WithTarget { command, target }) => {
                let objects = target.open_objects(REQUEST_TIMEOUT).await?;
                let manager = objects.read_manager_json().await?;
                let now = Zoned::now();
                let windows = list_windows(&manager, now.timestamp());
                return output::print_data(&windows, command.format.output, |_| {
                    format_windows(&manager, &now)
                });
            }
        };
        let objects = api.into_target().open_objects(REQUEST_TIMEOUT).await?;
        patch_manager(&objects, &[edit], print_line).await
    }
}
