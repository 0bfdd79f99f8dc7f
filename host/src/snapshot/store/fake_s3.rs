//! An in-memory S3 endpoint for unit tests. The endpoint supports PUT, GET and DELETE of objects.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use config::{BackupTarget, BackupUrl};
use kubernetes::http_client::HttpProxy;

use super::{OpenStore, StoredName};

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    corrupt_next_upload: bool,
    fail_next_deletion: bool,
}

/// A bucket that is served on a loopback port until the process exits.
pub(crate) struct FakeS3 {
    pub(crate) url: BackupUrl,
    bucket: Arc<Mutex<Bucket>>,
}

impl FakeS3 {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("s3+http://{}/backups", listener.local_addr().unwrap());
        let bucket = Arc::new(Mutex::new(Bucket::default()));
        let served = Arc::clone(&bucket);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                serve(&stream.unwrap(), &served);
            }
        });
        Self {
            url: url.parse().unwrap(),
            bucket,
        }
    }

    pub(crate) fn open(&self) -> OpenStore {
        kubernetes::install_tls_provider();
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("key"), "id:secret").unwrap();
        let store = BackupTarget {
            url: self.url.clone(),
            key_file: "key".into(),
            host_key: None,
            region: None,
        };
        OpenStore::new(
            &system::Machine::at("/"),
            &store,
            directory.path(),
            &HttpProxy::default(),
        )
        .unwrap()
    }

    pub(crate) fn insert(&self, name: &StoredName, content: &[u8]) {
        let mut bucket = self.bucket.lock().unwrap();
        bucket.objects.insert(name.to_string(), content.to_vec());
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let bucket = self.bucket.lock().unwrap();
        bucket.objects.keys().cloned().collect()
    }

    pub(crate) fn fail_next_deletion(&self) {
        self.bucket.lock().unwrap().fail_next_deletion = true;
    }

    /// Flips a bit in the next uploaded object without changing the size.
    pub(crate) fn corrupt_next_upload(&self) {
        self.bucket.lock().unwrap().corrupt_next_upload = true;
    }
}

fn serve(mut stream: &TcpStream, bucket: &Mutex<Bucket>) {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = (&mut reader)
        .lines()
        .map(Result::unwrap)
        .take_while(|line| !line.is_empty())
        .collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0_u8; length.unwrap_or("0").parse::<usize>().unwrap()];
    reader.read_exact(&mut body).unwrap();
    let (method, rest) = head[0].split_once(" /backups/").unwrap();
    let (name, _) = rest.split_once('?').unwrap();

    let mut bucket = bucket.lock().unwrap();
    let content = match method {
        "PUT" => {
            body[0] ^= u8::from(std::mem::take(&mut bucket.corrupt_next_upload));
            bucket.objects.insert(name.to_owned(), body);
            Some(Vec::new())
        }
        "DELETE" if std::mem::take(&mut bucket.fail_next_deletion) => None,
        "DELETE" => bucket.objects.remove(name).map(|_| Vec::new()),
        _ => bucket.objects.get(name).cloned(),
    };
    let (status, content) = match content {
        Some(content) => ("200 OK", content),
        None => ("404 Not Found", Vec::new()),
    };
    let size = content.len();
    let head = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {size}\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    stream.write_all(&content).unwrap();
}
