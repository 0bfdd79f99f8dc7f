//! The dependencies between the builds of a listing. A build is identified by its position.

use std::collections::BTreeSet;

/// For each build, the builds that are installed together with that build.
pub(crate) struct Graph(pub(crate) Vec<Vec<usize>>);

impl Graph {
    pub(crate) fn edges(&self, from: usize) -> impl Iterator<Item = usize> {
        self.0.get(from).into_iter().flatten().copied()
    }

    /// Returns, for each build, the value of the first root that is or requires that build.
    pub(crate) fn spread<T: Copy>(
        &self,
        roots: impl IntoIterator<Item = (usize, T)>,
    ) -> Vec<Option<T>> {
        let mut values = vec![None; self.0.len()];
        let mut pending = Vec::new();
        for (root, value) in roots {
            pending.push(root);
            while let Some(at) = pending.pop() {
                if let Some(slot @ None) = values.get_mut(at) {
                    *slot = Some(value);
                    pending.extend(self.edges(at));
                }
            }
        }
        values
    }

    /// Returns `root`, and the builds that `root` requires directly or indirectly.
    pub(crate) fn reached_from(&self, root: usize) -> BTreeSet<usize> {
        let mut reached = BTreeSet::new();
        let mut pending = vec![root];
        while let Some(at) = pending.pop() {
            if reached.insert(at) {
                pending.extend(self.edges(at));
            }
        }
        reached
    }

    /// Returns the graph that leads from each build to its dependents.
    pub(crate) fn reversed(&self) -> Self {
        let mut dependents = vec![Vec::new(); self.0.len()];
        for from in 0..self.0.len() {
            for to in self.edges(from) {
                if let Some(list) = dependents.get_mut(to) {
                    list.push(from);
                }
            }
        }
        Self(dependents)
    }
}
