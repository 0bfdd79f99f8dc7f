//! Reads and watches the update status of a cluster.

mod notification;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt as _, pending};
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use serde_json::Value;
use system::Result;
use tokio_util::sync::CancellationToken;
use updates_api::names::INSTANCE;

pub use self::notification::test_notification;
use super::client::{UpdateObjects, missing_manager, object_json};
use super::reports::{NodeReport, Reports, read_reports};
use crate::console::Console;

/// Returns the `UpdateManager` as JSON, and the reports of the update agents. The reports are empty
/// unless `with_reports` is true.
///
/// # Errors
/// Fails if the `UpdateManager` does not exist, or if an API request fails.
pub async fn read_status(objects: &UpdateObjects, with_reports: bool) -> Result<(Value, Reports)> {
    let manager = objects.read_manager().await?;
    let reports = if with_reports {
        read_reports(objects.read_node_updates().await?)
    } else {
        Reports::new()
    };
    Ok((displayed_json(&manager)?, reports))
}

/// Passes the values of [`read_status`] to `show` after every change, until `stop` is canceled. If
/// `with_reports` is true, also calls `show` every minute.
///
/// # Errors
/// Fails if the `UpdateManager` is unreadable or is deleted, or if `show` fails.
pub async fn watch_status(
    objects: &UpdateObjects,
    with_reports: bool,
    stop: &CancellationToken,
    console: &dyn Console,
    show: impl Fn(&Value, &Reports) -> Result<()>,
) -> Result<()> {
    objects.read_manager().await?;

    let watch =
        |api: &Api<DynamicObject>, config| watcher(api.clone(), config).default_backoff().boxed();
    let mut managers = watch(
        &objects.managers,
        watcher::Config::default().fields(&format!("metadata.name={INSTANCE}")),
    );
    let (mut updates, mut caches): (BoxStream<'_, _>, _) = match &objects.node_updates {
        Some(api) if with_reports => (
            watch(api, watcher::Config::default()),
            WatchCaches::default(),
        ),
        _ => (
            pending().boxed(),
            WatchCaches {
                reports: WatchCache::empty(),
                ..WatchCaches::default()
            },
        ),
    };

    // Reprint the table every minute, because relative times such as "5 min ago" become stale.
    let mut minute = tokio::time::interval(Duration::from_secs(60));
    let mut disconnected = false;

    loop {
        let should_print = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = minute.tick() => Ok(with_reports),
            Some(event) = managers.next() => {
                event.map(|e| caches.manager.handle_event(e, |m| Some(m.clone())))
            }
            Some(event) = updates.next() => {
                event.map(|e| caches.reports.handle_event(e, NodeReport::of))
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
            caches.manager.current_objects(),
            caches.reports.current_objects(),
        ) else {
            continue;
        };
        let manager = managers.get(INSTANCE).ok_or_else(missing_manager)?;
        show(&displayed_json(manager)?, reports)?;
    }
}

fn displayed_json(manager: &DynamicObject) -> Result<Value> {
    let mut manager = manager.clone();
    // Like kubectl, hide the managed fields, which are long and not useful to users.
    manager.metadata.managed_fields = None;
    object_json(&manager)
}

fn describe_watch_error(error: &watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(e)
        | watcher::Error::WatchStartFailed(e)
        | watcher::Error::WatchFailed(e) => k3s::describe_api_error(e),
        other => other.to_string(),
    }
}

#[derive(Default)]
struct WatchCaches {
    manager: WatchCache<DynamicObject>,
    reports: WatchCache<NodeReport>,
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
    /// Returns an empty cache that is already synced, for a resource that is not watched.
    fn empty() -> Self {
        Self {
            synced: true,
            ..Self::default()
        }
    }

    /// Returns the cached objects, or `None` until the initial list is complete.
    fn current_objects(&self) -> Option<&BTreeMap<String, T>> {
        self.synced.then_some(&self.known)
    }

    /// Applies a watch event to the cache. Returns true if the cached objects changed. `convert`
    /// returns the value to cache, or `None` to omit the object.
    fn handle_event(
        &mut self,
        event: Event<DynamicObject>,
        convert: impl Fn(&DynamicObject) -> Option<T>,
    ) -> bool {
        match event {
            Event::Apply(object) => match convert(&object) {
                Some(value) => {
                    self.known.get(&object.name_any()) != Some(&value) && {
                        self.known.insert(object.name_any(), value);
                        true
                    }
                }
                None => self.known.remove(&object.name_any()).is_some(),
            },
            Event::Delete(object) => self.known.remove(&object.name_any()).is_some(),
            Event::Init => {
                self.init_buffer.clear();
                false
            }
            Event::InitApply(object) => {
                self.init_buffer
                    .extend(convert(&object).map(|value| (object.name_any(), value)));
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
    use serde_json::json;

    fn update(name: &str, reported: Option<&str>) -> DynamicObject {
        let status = reported.map(|at| json!({ "reportedAt": at }));
        serde_json::from_value(json!({ "metadata": { "name": name }, "status": status })).unwrap()
    }

    #[test]
    fn reports_only_events_that_change_the_cache() {
        let (old, new) = (Some("2026-11-21T10:00:00Z"), Some("2026-11-21T11:00:00Z"));
        let mut cache = WatchCache::default();
        let mut handle = |event| {
            (
                cache.handle_event(event, NodeReport::of),
                cache
                    .current_objects()
                    .map(|all| all.keys().cloned().collect::<Vec<_>>().join(" ")),
            )
        };
        let known = |names: &str| Some(names.to_owned());
        assert_eq!(handle(Event::Init), (false, None));
        assert_eq!(handle(Event::InitApply(update("n1", old))), (false, None));
        assert_eq!(handle(Event::InitApply(update("n2", None))), (false, None));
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
