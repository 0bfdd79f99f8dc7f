//! An in-memory S3 endpoint for unit tests. The endpoint supports PUT, GET and DELETE of objects.
//! It requires a checksum like a bucket with Object Lock, and lists like Google Cloud Storage.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use config::{BackupTarget, BackupUrl};
use kubernetes::http_client::HttpProxy;

use super::{OpenStore, StoredName};

/// The failure of one request.
#[derive(Clone, Copy)]
pub(crate) enum Fault {
    SlowDown,
    Disconnect,
    Silence,
    /// The response ends after its headers, and the connection stays open.
    StalledBody,
    /// The response is an empty page of a listing that continues.
    NextPage,
}

#[derive(Default)]
struct Bucket {
    faults: VecDeque<Fault>,
    stalled: Vec<TcpStream>,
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
        open_bucket(self.url.clone(), "id:secret")
    }

    /// Fails the next requests, each with one of the `faults`.
    pub(crate) fn inject(&self, faults: &[Fault]) {
        self.bucket.lock().unwrap().faults.extend(faults);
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

/// Opens an S3 backup target with `credentials` in the form of a key file.
pub(super) fn open_bucket(url: BackupUrl, credentials: &str) -> OpenStore {
    kubernetes::install_tls_provider();
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("key"), credentials).unwrap();
    let store = BackupTarget {
        url,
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

fn listing(objects: &BTreeMap<String, Vec<u8>>) -> String {
    let entry = |(key, content): (&String, &Vec<u8>)| {
        let size = content.len();
        format!("<Contents><Key>{key}</Key><Size>{size}</Size></Contents>")
    };
    let contents: Vec<String> = objects.iter().map(entry).collect();
    format!(
        "<ListBucketResult xmlns='http://doc.s3.amazonaws.com/2006-03-01'>\
         <IsTruncated>false</IsTruncated>{}</ListBucketResult>",
        contents.concat()
    )
}

fn respond(mut stream: &TcpStream, status: &str, content: &[u8]) {
    let size = content.len();
    let head = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {size}\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    stream.write_all(content).unwrap();
}

fn play(fault: Fault, mut stream: &TcpStream, bucket: &mut Bucket) {
    match fault {
        Fault::SlowDown => {
            let error = b"<Error><Code>SlowDown</Code></Error>";
            respond(stream, "503 Service Unavailable", error);
        }
        Fault::NextPage => {
            let page = b"<ListBucketResult><IsTruncated>true</IsTruncated>\
                <NextContinuationToken>next</NextContinuationToken></ListBucketResult>";
            respond(stream, "200 OK", page);
        }
        Fault::Disconnect => {}
        Fault::Silence => bucket.stalled.push(stream.try_clone().unwrap()),
        Fault::StalledBody => {
            let head = b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n";
            stream.write_all(head).unwrap();
            bucket.stalled.push(stream.try_clone().unwrap());
        }
    }
}

fn serve(stream: &TcpStream, bucket: &Mutex<Bucket>) {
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
    if let Some(fault) = bucket.faults.pop_front() {
        play(fault, stream, &mut bucket);
        return;
    }
    let checksum = BASE64_STANDARD.encode(md5::compute(&body).0);
    if method == "PUT" && !head.contains(&format!("content-md5: {checksum}")) {
        respond(stream, "400 Bad Request", b"");
        return;
    }

    let content = match method {
        "GET" if name.is_empty() => Some(listing(&bucket.objects).into_bytes()),
        "PUT" => {
            body[0] ^= u8::from(std::mem::take(&mut bucket.corrupt_next_upload));
            bucket.objects.insert(name.to_owned(), body);
            Some(Vec::new())
        }
        "DELETE" if std::mem::take(&mut bucket.fail_next_deletion) => None,
        "DELETE" => bucket.objects.remove(name).map(|_| Vec::new()),
        _ => bucket.objects.get(name).cloned(),
    };
    match content {
        Some(content) => respond(stream, "200 OK", &content),
        None => respond(stream, "404 Not Found", b""),
    }
}
