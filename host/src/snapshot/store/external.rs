//! Backs up to a real S3 server, with keys from the real `age-keygen`.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use config::JoinToken;
use rusty_s3::{Bucket, Credentials, S3Action as _, UrlStyle};
use system::{Machine, RetryPolicy};

use super::fake_s3::open_bucket;
use super::{StoredName, fetch_snapshot};
use crate::age::{AgeIdentity, decrypt};
use crate::snapshot::sealed_archive::seal_snapshot;
use crate::snapshot::sealed_archive::tests::content;

const USER: &str = "test-access";
const PASSWORD: &str = "test-secret";
const TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_HEADER: &str = "x-amz-bucket-object-lock-enabled";
const RETENTION: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>\
    <Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
    </ObjectLockConfiguration>";

/// A `minio` process on a loopback port. Dropping the value stops the process.
struct Minio {
    process: Child,
    address: SocketAddr,
}

impl Minio {
    fn start(directory: &Path) -> Self {
        let address = TcpListener::bind("127.0.0.1:0")
            .and_then(|listener| listener.local_addr())
            .unwrap();
        let process = Command::new("minio")
            .args(["server", "--quiet", "--certs-dir=certs"])
            .args(["--address", &address.to_string(), "data"])
            .env("MINIO_ROOT_USER", USER)
            .env("MINIO_ROOT_PASSWORD", PASSWORD)
            // The server would otherwise query its vendor, and open a second port.
            .env("MINIO_UPDATE", "off")
            .env("MINIO_BROWSER", "off")
            .current_dir(directory)
            .spawn()
            .unwrap();
        Self { process, address }
    }

    /// Creates the bucket `backups` with a default retention.
    async fn create_locked_bucket(&self) {
        kubernetes::install_tls_provider();
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let endpoint = format!("http://{}", self.address);
        let health = format!("{endpoint}/minio/health/cluster");
        RetryPolicy::every(Duration::from_millis(100))
            .with_timeout(TIMEOUT)
            .run(
                || async { http.get(&health).send().await?.error_for_status() },
                |_: &reqwest::Error| true,
            )
            .await
            .unwrap();

        let url = endpoint.parse().unwrap();
        let bucket = Bucket::new(url, UrlStyle::Path, "backups", "us-east-1").unwrap();
        let credentials = Credentials::new(USER, PASSWORD);
        let mut create = bucket.create_bucket(&credentials);
        create.headers_mut().insert(LOCK_HEADER, "true");
        let mut configure = bucket.create_bucket(&credentials);
        configure.query_mut().insert("object-lock", "");

        for request in [
            http.put(create.sign(TIMEOUT))
                .header(LOCK_HEADER, "true")
                .header("content-length", "0"),
            http.put(configure.sign(TIMEOUT)).body(RETENTION),
        ] {
            request.send().await.unwrap().error_for_status().unwrap();
        }
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs a shell script in `directory`, and returns stdout.
fn sh(directory: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout
}

#[tokio::test]
#[ignore = "requires minio, age 1.3 and tar; `make e2e` runs this test"]
async fn a_post_quantum_backup_in_a_locked_bucket_opens_with_smartup_and_with_age() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path();
    let minio = Minio::start(directory);
    minio.create_locked_bucket().await;
    let url = format!("s3+http://{}/backups/office", minio.address);
    let stores = [open_bucket(
        url.parse().unwrap(),
        &format!("{USER}:{PASSWORD}"),
    )];
    let [store] = &stores;

    let recipient = sh(directory, "age-keygen -pq -o key; age-keygen -y key");
    let recipient = String::from_utf8(recipient).unwrap();
    let key = fs::read_to_string(directory.join("key")).unwrap();
    let identities = AgeIdentity::parse_all(&key).unwrap();
    let from_age = sh(directory, "printf s3cret | age -e -i key");
    assert_eq!(decrypt(&from_age, &identities).unwrap(), b"s3cret");

    let (snapshot, archive) = (directory.join("snapshot"), directory.join("archive"));
    fs::write(&snapshot, content()).unwrap();
    let token = JoinToken::parse("s3cret").unwrap();
    let recipients = [recipient.trim().parse().unwrap()];
    seal_snapshot(&snapshot, &token, &recipients, &archive).unwrap();

    let name: StoredName = "3f9a0c1b7d2e4a60-20261222T183342Z-h1".parse().unwrap();
    store.put(&Machine::at("/"), &name, &archive).await.unwrap();
    let listed = store.list().await.unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].name, name);

    let opened = fetch_snapshot(&stores, &name, &identities, |_| {})
        .await
        .unwrap();
    assert_eq!(fs::read(&opened.path).unwrap(), content());
    let extracted = sh(directory, "age -d -i key archive | tar -xOf - snapshot");
    assert_eq!(extracted, content());

    store.remove(&name).await.unwrap();
    assert!(store.list().await.unwrap().is_empty());
}
