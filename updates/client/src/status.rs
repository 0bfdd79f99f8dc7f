//! Reads and watches the update status of a cluster.

mod notification;
pub mod stop;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{StreamExt as _, pending};
use jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use system::Result;
use tokio_util::sync::CancellationToken;
use updates_api::names::INSTANCE;
use updates_installer::life_cycle::overview::has_controller;

pub use self::notification::test_notification;
use system::BasicConsole;

use super::objects::{UpdateObjects, missing_manager, stored_manager};
use super::stored::{Report, Reports, StoredManager};
use super::view::StatusView;

/// Passes the current status to `show`. Only the `UpdateManager` is read unless `with_reports` is
/// true.
///
/// # Errors
/// Fails if the `UpdateManager` does not exist, if an API request fails, or if `show` fails.
pub async fn read_status(
    objects: &UpdateObjects,
    with_reports: bool,
    show: impl Fn(StatusView<'_>) -> Result<()>,
) -> Result<()> {
    let manager = objects.read_manager().await?;
    let reports = if with_reports {
        let reports: Vec<Report> = objects.list_node_updates().await?;
        reports.into_iter().map(|r| (r.node, r.update)).collect()
    } else {
        Reports::new()
    };

    show(view_of(objects, &manager, &reports, with_reports).await?)
}

/// Calls `show` like [`read_status`] after every change, until `stop` is canceled. If
/// `with_reports` is true, also calls `show` every minute.
///
/// # Errors
/// Fails if the `UpdateManager` is unreadable or is deleted, or if `show` fails.
pub async fn watch_status(
    objects: &UpdateObjects,
    with_reports: bool,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
    show: impl Fn(StatusView<'_>) -> Result<()>,
) -> Result<()> {
    objects.read_manager().await?;

    let by_name = watcher::Config::default().fields(&format!("metadata.name={INSTANCE}"));
    let mut managers = watcher(objects.managers.clone(), by_name)
        .default_backoff()
        .boxed();
    let mut updates = if with_reports {
        watcher(objects.node_updates.clone(), watcher::Config::default())
            .default_backoff()
            .boxed()
    } else {
        pending().boxed()
    };
    let mut manager_cache = WatchCache::default();
    let mut report_cache = WatchCache {
        synced: !with_reports,
        ..WatchCache::default()
    };

    // Reprint the table every minute, because no event reports that the controller has stopped.
    let mut minute = tokio::time::interval(Duration::from_secs(60));
    let mut disconnected = false;

    loop {
        let should_print = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = minute.tick() => Ok(with_reports),
            Some(event) = managers.next() => {
                event.map(|e| manager_cache.handle_event(e, |manager| manager))
            }
            Some(event) = updates.next() => {
                event.map(|e| report_cache.handle_event(e, |u| Report::from(u).update))
            }
        };

        if let Err(e) = &should_print
            && !disconnected
        {
            console.warn(&format!(
                "cannot watch the update status: {} (retrying)",
                describe_watch_error(e)
            ));
        }
        disconnected = should_print.is_err();

        let (Ok(true), Some(managers), Some(reports)) = (
            should_print,
            manager_cache.current_objects(),
            report_cache.current_objects(),
        ) else {
            continue;
        };
        let manager = managers.get(INSTANCE).ok_or_else(missing_manager)?;
        let manager = stored_manager(manager.clone());
        match view_of(objects, &manager, reports, with_reports).await {
            Ok(view) => show(view)?,
            Err(e) => console.warn(&format!("{} (retrying)", e.chain())),
        }
    }
}

/// Completes the status with the time of the API and the state of the controller, if `is_for_table`.
async fn view_of<'a>(
    objects: &UpdateObjects,
    manager: &'a StoredManager,
    reports: &'a Reports,
    is_for_table: bool,
) -> Result<StatusView<'a>> {
    let now = if is_for_table {
        objects.api_time().await?
    } else {
        Timestamp::now()
    };
    Ok(StatusView {
        manager,
        reports,
        has_controller: is_for_table && has_controller(&objects.leases, now).await?,
        now,
    })
}

fn describe_watch_error(error: &watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(e)
        | watcher::Error::WatchStartFailed(e)
        | watcher::Error::WatchFailed(e) => kubernetes::describe_api_error(e),
        other => other.to_string(),
    }
}

/// A cache of objects by name, which watch events keep up to date.
struct WatchCache<T> {
    known: BTreeMap<String, T>,
    /// The objects that the list or relist in progress has returned so far.
    init_buffer: BTreeMap<String, T>,
    synced: bool,
}

impl<T> Default for WatchCache<T> {
    fn default() -> Self {
        Self {
            known: BTreeMap::new(),
            init_buffer: BTreeMap::new(),
            synced: false,
        }
    }
}

impl<T: PartialEq> WatchCache<T> {
    /// Returns the cached objects, or `None` until the initial list is complete.
    fn current_objects(&self) -> Option<&BTreeMap<String, T>> {
        self.synced.then_some(&self.known)
    }

    /// Applies a watch event to the cache. Returns true if the cached objects changed. `convert`
    /// returns the value to cache.
    fn handle_event<K: ResourceExt>(&mut self, event: Event<K>, convert: impl Fn(K) -> T) -> bool {
        match event {
            Event::Apply(object) => {
                let (name, value) = (object.name_any(), convert(object));
                let changed = self.known.get(&name) != Some(&value);
                self.known.insert(name, value);
                changed
            }
            Event::Delete(object) => self.known.remove(&object.name_any()).is_some(),
            Event::Init => {
                self.init_buffer.clear();
                false
            }
            Event::InitApply(object) => {
                self.init_buffer.insert(object.name_any(), convert(object));
                false
            }
            Event::InitDone => {
                let init_buffer = std::mem::take(&mut self.init_buffer);
                let changed = !self.synced || self.known != init_buffer;
                self.known = init_buffer;
                self.synced = true;
                changed
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube::api::DynamicObject;
    use serde_json::json;

    fn update(name: &str, at: &str) -> DynamicObject {
        let status = json!({ "reportedAt": at });
        serde_json::from_value(json!({ "metadata": { "name": name }, "status": status })).unwrap()
    }

    #[test]
    fn reports_only_events_that_change_the_cache() {
        let (old, new) = ("2026-11-21T10:00:00Z", "2026-11-21T11:00:00Z");
        let mut cache = WatchCache::default();
        let mut handle = |event| {
            (
                cache.handle_event(event, |update: DynamicObject| update.data),
                cache
                    .current_objects()
                    .map(|all| all.keys().cloned().collect::<Vec<_>>().join(" ")),
            )
        };
        let known = |names: &str| Some(names.to_owned());
        assert_eq!(handle(Event::Init), (false, None));
        assert_eq!(handle(Event::InitApply(update("n1", old))), (false, None));
        assert_eq!(handle(Event::InitDone), (true, known("n1")));
        assert_eq!(
            handle(Event::Apply(update("n1", old))),
            (false, known("n1"))
        );
        assert_eq!(handle(Event::Apply(update("n1", new))), (true, known("n1")));
        assert_eq!(
            handle(Event::Apply(update("n2", new))),
            (true, known("n1 n2"))
        );
        assert_eq!(
            handle(Event::Delete(update("n1", new))),
            (true, known("n2"))
        );
        // The watch restarts with a relist.
        assert_eq!(handle(Event::Init), (false, known("n2")));
        assert_eq!(
            handle(Event::InitApply(update("n2", new))),
            (false, known("n2"))
        );
        assert_eq!(handle(Event::InitDone), (false, known("n2")));
    }
}
