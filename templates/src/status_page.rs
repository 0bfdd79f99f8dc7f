//! The template of the status page that the controller serves. All text is HTML-escaped, because
//! some of the text comes from nodes.

use serde::Serialize;

use crate::{RenderError, render_template};

pub const STYLE: &str = include_str!("../status_page/page.css");
pub const SCRIPT: &str = include_str!("../status_page/page.js");

#[derive(Debug, Serialize)]
pub struct StatusPage {
    /// The formatted time at which the status page was generated.
    pub generated_at: String,
    pub cluster: String,
    /// The answer to the question whether the cluster is patched.
    pub verdict: PageVerdict,
    pub cards: Vec<HealthCard>,
    /// The tables of current activity, shown above the maintenance windows.
    pub activity: Vec<PageTable>,
    pub timeline: WindowTimeline,
    /// The inventory and history tables, shown below the maintenance windows.
    pub inventory: Vec<PageTable>,
}

#[derive(Debug, Serialize)]
pub struct PageVerdict {
    /// `Critical` if an administrator must act.
    pub severity: Severity,
    /// The sentences that the commands and the notifications also start with.
    pub text: String,
    /// The instructions for the most urgent cause. Empty if no action is needed.
    pub action: String,
    /// The causes that hold up updates, each with its remedy.
    pub findings: Vec<String>,
}

/// The severity of a health card. The page shows the severity as a word and as a color.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The health card reports a state that needs no action.
    Ok,
    /// The state that the health card describes is unknown.
    Unknown,
    /// The health card reports a problem on which an administrator should act within days.
    Warning,
    /// The health card reports a problem on which an administrator must act.
    Critical,
}

/// A card that summarizes the health of one part of the cluster.
#[derive(Debug, Serialize)]
pub struct HealthCard {
    /// The name of the part of the cluster that the card describes.
    pub title: &'static str,
    pub severity: Severity,
    /// A summary in a few words of the state that the health card reports.
    pub headline: String,
    /// The details of the state that the health card reports, and the recommended action.
    pub detail: String,
}

/// A section of the status page that consists of one table.
#[derive(Debug, Serialize)]
pub struct PageTable {
    /// The HTML anchor of the table's section on the status page.
    pub id: &'static str,
    pub title: &'static str,
    pub columns: Vec<&'static str>,
    /// The rows of the table on the status page, with one cell per column. The first cell is the
    /// row header.
    pub rows: Vec<Vec<String>>,
    /// A sentence that the status page shows below the rows of the table, or instead of the rows.
    /// May be empty.
    pub note: String,
}

/// A timeline of the maintenance windows in the next few days.
#[derive(Debug, Serialize)]
pub struct WindowTimeline {
    /// The name of the time zone in which the maintenance window timeline shows days and times.
    pub zone: String,
    /// The names of the days on the maintenance window timeline, today first.
    pub days: Vec<String>,
    /// The position of the current time, as a percentage of the timeline's width.
    pub now: f64,
    /// The rows of the timeline, one for each set of nodes with the same maintenance windows.
    pub lanes: Vec<WindowLane>,
}

/// A timeline row with the maintenance windows of a set of nodes.
#[derive(Debug, Serialize)]
pub struct WindowLane {
    /// The label of the set of nodes in this row of the maintenance window timeline.
    pub name: String,
    /// A text description of the next maintenance windows, which also serves users who cannot see
    /// the bars.
    pub summary: String,
    /// The periods during which a maintenance window is open.
    pub bars: Vec<WindowBar>,
}

/// A bar that represents one occurrence of a maintenance window.
#[derive(Debug, Serialize)]
pub struct WindowBar {
    /// The left edge of the bar, as a percentage of the timeline's width.
    pub start: f64,
    /// The width of the bar, as a percentage of the timeline's width.
    pub width: f64,
}

impl StatusPage {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "page.html",
            include_str!("../status_page/page.html.tera"),
            self,
        )
    }
}
