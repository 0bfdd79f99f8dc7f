//! The backup target for S3-compatible buckets.

use std::io;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use config::{BackupTarget, BackupUrl};
use kubernetes::BoundedBody;
use kubernetes::http_client::{HttpProxy, for_object_storage};
use reqwest::{Method, RequestBuilder, Response, Url};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use system::{Context as _, Error, Machine, Result};
use tokio::fs::File;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio_util::io::{InspectReader, ReaderStream};

use super::s3_listing::ObjectPage;
use super::s3_retry::{StallTimeout, send_with_retries};

/// The S3 region that is used if the backup target specifies no region. S3 services without regions
/// accept this value.
const DEFAULT_REGION: &str = "us-east-1";
/// The validity period of a presigned S3 request, which is also the request timeout. The period
/// allows for the transfer of a large snapshot over a slow connection.
const SIGNATURE_TTL: Duration = Duration::from_secs(3600);
/// The time limit of a listing or a deletion, and of a pause in a download.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// An upload may pause this many times longer, because its progress ends at the send buffer of the
/// socket, and the service stores the object before it responds.
const UPLOAD_STALL_FACTOR: u32 = 4;
/// The checksum header that most S3 services support. A bucket with Object Lock requires a checksum.
const CONTENT_MD5: &str = "content-md5";
/// The maximum size of an object that S3 accepts in a single PUT request, in bytes.
const MAX_OBJECT_SIZE: u64 = 5 << 30;
/// A page has up to 1,000 objects.
pub(super) const MAX_PAGES: usize = 100;

/// A client for the S3 bucket of a backup target.
pub struct S3Store {
    pub(super) url: BackupUrl,
    bucket: Bucket,
    /// The prefix of the backup target's object keys in the S3 bucket. The prefix is empty or ends
    /// with a slash.
    prefix: String,
    credentials: Credentials,
    http: reqwest::Client,
    pub(super) stall_timeout: Duration,
}

impl S3Store {
    pub(super) fn new(
        machine: &Machine,
        store: &BackupTarget,
        key_file: &Path,
        proxy: &HttpProxy,
    ) -> Result<Self> {
        let BackupUrl::S3 {
            tls,
            endpoint,
            bucket,
            prefix,
        } = &store.url
        else {
            return Err(Error::invalid(format!("{} is not an S3 URL", store.url)));
        };

        let key = machine.fs.read_to_string(key_file).map_err(|e| {
            Error::invalid(format!(
                "cannot read the S3 credentials file {}",
                key_file.display()
            ))
            .because(e)
        })?;
        let (id, secret) = key.trim().split_once(':').ok_or_else(|| {
            Error::invalid(format!(
                "invalid S3 credentials in {}: expected ACCESS_KEY_ID:SECRET_ACCESS_KEY",
                key_file.display()
            ))
        })?;

        let scheme = if *tls { "https" } else { "http" };
        let context = format!("invalid S3 backup target {}", store.url);
        let endpoint: Url = format!("{scheme}://{endpoint}").parse().context(&context)?;
        let region = store
            .region
            .clone()
            .unwrap_or_else(|| DEFAULT_REGION.into());
        let bucket = Bucket::new(endpoint, UrlStyle::Path, bucket.clone(), region);
        let slash = if prefix.is_empty() { "" } else { "/" };

        Ok(Self {
            url: store.url.clone(),
            bucket: bucket.context(&context)?,
            prefix: format!("{prefix}{slash}"),
            credentials: Credentials::new(id, secret),
            http: for_object_storage(SIGNATURE_TTL, proxy)
                .context("cannot create an HTTP client")?,
            stall_timeout: STALL_TIMEOUT,
        })
    }

    /// Lists the S3 objects below the prefix of the backup target. Returns the name of each object,
    /// without the prefix, and the size in bytes.
    pub(super) async fn list_objects(&self) -> Result<Vec<(String, u64)>> {
        let mut found = Vec::new();
        let mut continuation_token: Option<String> = None;

        for _ in 0..MAX_PAGES {
            let mut list = self.bucket.list_objects_v2(Some(&self.credentials));
            // XML can represent the names of backups, so no service has to encode the keys.
            list.query_mut().remove("encoding-type");
            list.with_prefix(self.prefix.as_str());
            if let Some(token) = &continuation_token {
                list.with_continuation_token(token.as_str());
            }

            let request = || self.http.get(list.sign(SIGNATURE_TTL));
            let text = BoundedBody::of(self.send_short_request(request).await?)
                .text()
                .await
                .context("cannot read the object list");
            let page = ObjectPage::parse(&text.map_err(|e| e.within(self.url.to_string()))?)
                .map_err(|e| e.within("cannot parse the object list"));
            let page = page.map_err(|e| e.within(self.url.to_string()))?;

            for (key, size) in page.objects {
                if let Some(name) = key.strip_prefix(&self.prefix) {
                    found.push((name.to_owned(), size));
                }
            }

            continuation_token = page.next;
            if continuation_token.is_none() {
                return Ok(found);
            }
        }

        let message = format!("the object list exceeds the limit of {MAX_PAGES} pages");
        Err(Error::failed(message)
            .hint("use a prefix that contains only the backups")
            .within(self.url.to_string()))
    }

    /// Uploads a file. Each attempt calls `open` to read the file from its start.
    pub(super) async fn put(
        &self,
        name: &str,
        open: impl Fn() -> Result<std::fs::File>,
        size: u64,
    ) -> Result<()> {
        if size > MAX_OBJECT_SIZE {
            return Err(Error::refused(format!(
                "cannot upload to {}: the snapshot ({} MiB) exceeds the S3 upload limit of 5 GiB",
                self.url,
                size >> 20
            ))
            .hint(
                "reduce the size of the etcd database (`smartup doctor` shows the size), or use \
                 an SSH backup target",
            ));
        }

        let mut digest = md5::Context::new();
        io::copy(&mut open()?, &mut digest).context("cannot read the snapshot archive")?;
        let checksum = BASE64_STANDARD.encode(digest.finalize().0);

        let key = self.key(name);
        let mut put = self.bucket.put_object(Some(&self.credentials), &key);
        put.headers_mut().insert(CONTENT_MD5, checksum.as_str());

        let stall = StallTimeout::new(self.stall_timeout * UPLOAD_STALL_FACTOR);
        let request = || -> Result<RequestBuilder> {
            let stall = stall.clone();
            let source = InspectReader::new(File::from_std(open()?), move |_: &[u8]| {
                stall.report_progress();
            });
            Ok(self
                .http
                .request(Method::PUT, put.sign(SIGNATURE_TTL))
                .header(http::header::CONTENT_LENGTH, size)
                .header(CONTENT_MD5, checksum.as_str())
                .body(reqwest::Body::wrap_stream(ReaderStream::new(source))))
        };
        self.send_request(request, &stall).await.map(drop)
    }

    pub(super) async fn get(
        &self,
        name: &str,
        target: &mut (impl AsyncWrite + Unpin),
    ) -> Result<()> {
        let key = self.key(name);
        let get = self.bucket.get_object(Some(&self.credentials), &key);
        let stall = StallTimeout::new(self.stall_timeout);
        let response = self
            .send_request(|| Ok(self.http.get(get.sign(SIGNATURE_TTL))), &stall)
            .await?;
        let mut response = BoundedBody::new(reqwest::Body::from(response), MAX_OBJECT_SIZE);

        let context = "cannot write the downloaded data";
        let interrupted = format!("{}: the download was interrupted", self.url);
        while let Some(chunk) = stall
            .run(response.chunk())
            .await
            .map_err(|e| e.within(&interrupted))?
            .context(&interrupted)?
        {
            target.write_all(&chunk).await.context(context)?;
        }
        target.flush().await.context(context)
    }

    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        let key = self.key(name);
        let delete = self.bucket.delete_object(Some(&self.credentials), &key);
        let request = || self.http.delete(delete.sign(SIGNATURE_TTL));
        self.send_short_request(request).await.map(drop)
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Sends a request whose time limit includes the body of the response.
    async fn send_short_request(&self, build: impl Fn() -> RequestBuilder) -> Result<Response> {
        let stall = StallTimeout::new(self.stall_timeout);
        self.send_request(|| Ok(build().timeout(self.stall_timeout)), &stall)
            .await
    }

    /// Sends a request, and returns the response if the status is successful. Otherwise fails with
    /// the S3 error code and message.
    async fn send_request(
        &self,
        build: impl Fn() -> Result<RequestBuilder>,
        stall: &StallTimeout,
    ) -> Result<Response> {
        let response = send_with_retries(build, stall)
            .await
            .map_err(|e| e.within(self.url.to_string()))?;

        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let text = BoundedBody::of(response).text().await.unwrap_or_default();
        let details: Vec<&str> = ["Code", "Message"]
            .map(|tag| element(&text, tag))
            .into_iter()
            .flatten()
            .collect();

        let error = Error::failed(format!("{status} {}", details.join(": ")).trim_end())
            .hint("check the bucket name, the region, the credentials and the clock of this host");
        Err(error.within(self.url.to_string()))
    }
}

/// Returns the text of an XML element in an S3 error response.
fn element<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{tag}>"))?;
    Some(rest.split_once("</")?.0)
}
