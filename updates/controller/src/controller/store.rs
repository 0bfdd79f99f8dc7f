//! An in-memory cache of cluster objects, filled by watches. The cache keeps only the fields that
//! the controller uses, so that thousands of nodes fit into memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use futures::{Stream, StreamExt as _};
use kube::runtime::watcher::{self, Event};
use kube::{Resource, ResourceExt as _};
use tokio::sync::Notify;

/// A cache of the latest watched version of each object, by name. Clones share the same cache.
pub(super) struct ObjectStore<T>(Arc<Mutex<StoreState<T>>>);

struct StoreState<T> {
    objects: BTreeMap<String, Arc<T>>,
    /// The objects that the watch has received so far during a list or relist. These objects
    /// replace the cache when the list is complete.
    list: BTreeMap<String, Arc<T>>,
    synced: bool,
}

impl<T> Clone for ObjectStore<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: PartialEq> ObjectStore<T> {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(StoreState {
            objects: BTreeMap::new(),
            list: BTreeMap::new(),
            synced: false,
        })))
    }

    /// Returns all cached objects, or `None` until the initial list is complete.
    pub(super) fn current_objects(&self) -> Option<BTreeMap<String, Arc<T>>> {
        let inner = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        inner.synced.then(|| inner.objects.clone())
    }

    /// Applies a watch event to the cache. Returns true if the cached objects have changed.
    fn handle_event<K: Resource>(
        &self,
        event: Event<K>,
        mut transform: impl FnMut(&K) -> T,
    ) -> bool {
        let mut inner = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match event {
            Event::Apply(object) => {
                let name = object.name_any();
                let now = Arc::new(transform(&object));
                inner
                    .objects
                    .insert(name, Arc::clone(&now))
                    .is_none_or(|before| before != now)
            }
            Event::Delete(object) => inner.objects.remove(&object.name_any()).is_some(),
            Event::Init => {
                inner.list.clear();
                false
            }
            Event::InitApply(object) => {
                let now = Arc::new(transform(&object));
                inner.list.insert(object.name_any(), now);
                false
            }
            Event::InitDone => {
                let list = std::mem::take(&mut inner.list);
                let changed = !inner.synced || inner.objects != list;
                inner.objects = list;
                inner.synced = true;
                changed
            }
        }
    }

    /// Spawns a task that applies watch events to the cache until the cache is dropped. `transform`
    /// reduces each object to the cached form. `changed` is notified after each change.
    pub(super) fn follow_watch<K>(
        &self,
        description: &'static str,
        watch: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
        mut transform: impl FnMut(&K) -> T + Send + 'static,
        changed: &Arc<Notify>,
    ) where
        K: Resource + Send + 'static,
        T: Send + Sync + 'static,
    {
        let store = Arc::downgrade(&self.0);
        let changed = Arc::clone(changed);
        tokio::spawn(async move {
            let mut watch = std::pin::pin!(watch);
            while let Some(event) = watch.next().await
                && let Some(store) = store.upgrade().map(Self)
            {
                match event {
                    Ok(event) => {
                        if store.handle_event(event, &mut transform) {
                            changed.notify_one();
                        }
                    }
                    Err(e) => tracing::warn!("cannot watch {description}: {e}"),
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use kube::api::ObjectMeta;

    use super::*;

    fn node(name: &str, version: &str) -> Node {
        let labels = [("a".to_owned(), version.to_owned())].into();
        Node {
            metadata: ObjectMeta {
                name: Some(name.into()),
                labels: Some(labels),
                ..ObjectMeta::default()
            },
            ..Node::default()
        }
    }

    #[test]
    fn reports_only_actual_changes() {
        let store = ObjectStore::new();
        let transform = |node: &Node| node.labels().clone();
        let handle = |event| store.handle_event(event, transform);
        assert!(!handle(Event::Init) && !handle(Event::InitApply(node("a", "1"))));
        assert!(
            store.current_objects().is_none(),
            "a partial list is not visible"
        );
        assert!(handle(Event::InitDone));
        assert_eq!(store.current_objects().unwrap().len(), 1);
        assert!(
            !handle(Event::Apply(node("a", "1"))),
            "a node heartbeat is not a change"
        );
        assert!(handle(Event::Apply(node("a", "2"))) && handle(Event::Apply(node("b", "1"))));
        // After a relist, unchanged objects cause no change, and missing objects are removed.
        assert!(
            !handle(Event::Init)
                && !handle(Event::InitApply(node("b", "1")))
                && !handle(Event::InitApply(node("a", "2")))
        );
        assert_eq!(
            store.current_objects().unwrap().len(),
            2,
            "the old objects remain until the list is complete"
        );
        assert!(!handle(Event::InitDone));
        assert!(
            !handle(Event::Init)
                && !handle(Event::InitApply(node("a", "2")))
                && handle(Event::InitDone)
        );
        assert_eq!(
            store
                .current_objects()
                .unwrap()
                .into_keys()
                .collect::<Vec<_>>(),
            ["a"]
        );
        assert!(handle(Event::Delete(node("a", "2"))) && !handle(Event::Delete(node("a", "2"))));
    }
}
