//! Measures the state that a cluster stores.

use std::collections::BTreeMap;
use std::path::Path;

use crate::{Disk, HostId, State};

/// The bytes of each collection in the API, and of each directory on all hosts together. Only the first
/// four components of a directory count, so that a growing number of subdirectories shows. Digits
/// count neither in names nor in sizes, because versions and counters get longer.
pub type Footprint = BTreeMap<String, usize>;

pub(super) fn measure(state: &State, hosts: impl Iterator<Item = HostId>) -> Footprint {
    let mut footprint = Footprint::new();
    for (path, object) in state.cluster().objects.under("/") {
        let (collection, _) = path.rsplit_once('/').unwrap();
        let size = size_of_text(object.to_string().as_bytes());
        *footprint.entry(collection.into()).or_default() += size;
    }

    for host in hosts {
        add_directory(&mut footprint, &state.hosts[host].disk, Path::new("/"));
    }
    footprint
}

fn add_directory(footprint: &mut Footprint, disk: &Disk, directory: &Path) {
    let name = directory.to_string_lossy().replace(char::is_numeric, "");
    let group = name.split('/').take(5).collect::<Vec<_>>().join("/");

    for path in disk.list(directory) {
        // The name counts, because empty files can also accumulate.
        let mut size = size_of_text(path.as_os_str().as_encoded_bytes());
        let metadata = disk.path(&path).symlink_metadata().unwrap();
        if metadata.is_dir() {
            add_directory(footprint, disk, &path);
        } else if metadata.is_file() {
            size += size_of_text(&std::fs::read(disk.path(&path)).unwrap());
        }
        *footprint.entry(group.clone()).or_default() += size;
    }
}

/// Also omits the hexadecimal digits, so that all IDs have the same size.
fn size_of_text(text: &[u8]) -> usize {
    text.iter().filter(|byte| !byte.is_ascii_hexdigit()).count()
}
