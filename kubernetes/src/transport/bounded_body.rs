//! Reads the body of an HTTP response up to a size limit, so that an endless response cannot exhaust
//! the memory or the disk.

use http_body_util::BodyExt as _;
use hyper::body::{Body, Bytes};
use tower::BoxError;

use crate::transport::http_client::HttpError;

/// The default limit, in bytes. The largest regular response is a page of an S3 listing, which has up
/// to 1,000 keys of 1 KiB.
pub const MAX_RESPONSE_SIZE: u64 = 4 << 20;

/// The body of a response. Reading fails with an error that names the limit if the body exceeds the
/// limit. The errors do not contain the URL.
#[derive(Debug)]
pub struct BoundedBody<B> {
    body: B,
    limit: u64,
    received: u64,
}

impl BoundedBody<reqwest::Body> {
    /// Limits the body of `response` to [`MAX_RESPONSE_SIZE`].
    pub fn of(response: reqwest::Response) -> Self {
        Self::new(response.into(), MAX_RESPONSE_SIZE)
    }
}

impl<B> BoundedBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    /// `limit` is the size in bytes, which must be a multiple of 1 MiB.
    pub fn new(body: B, limit: u64) -> Self {
        Self {
            body,
            limit,
            received: 0,
        }
    }

    /// Returns the next part of the body, or `None` at the end.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        if self.received == 0 {
            self.check_size(self.body.size_hint().lower())?;
        }

        while let Some(frame) = self.body.frame().await {
            if let Ok(chunk) = frame.map_err(BoxError::from)?.into_data() {
                self.received += chunk.len() as u64;
                self.check_size(self.received)?;
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    pub async fn bytes(mut self) -> Result<Vec<u8>, HttpError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }

    /// Reads the body as text, and replaces invalid UTF-8.
    pub async fn text(self) -> Result<String, HttpError> {
        Ok(String::from_utf8_lossy(&self.bytes().await?).into_owned())
    }

    fn check_size(&self, size: u64) -> Result<(), HttpError> {
        if size > self.limit {
            let message = format!("the response exceeds the limit of {} MiB", self.limit >> 20);
            return Err(BoxError::from(message).into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn an_endless_body_fails_with_the_limit() {
        let chunks = stream::repeat_with(|| Ok::<_, std::io::Error>(vec![0_u8; 4096]));
        let response = http::Response::new(reqwest::Body::wrap_stream(chunks));
        let error = BoundedBody::of(response.into()).bytes().await.unwrap_err();
        assert_eq!(error.to_string(), "the response exceeds the limit of 4 MiB");
    }

    #[tokio::test]
    async fn a_body_may_reach_the_limit() {
        let body = BoundedBody::new(reqwest::Body::from("a".repeat(MIB)), 1 << 20);
        assert_eq!(body.text().await.unwrap().len(), MIB);
    }

    #[tokio::test]
    async fn an_excessive_length_is_refused_before_any_data_is_read() {
        let mut body = BoundedBody::new(reqwest::Body::from("a".repeat(MIB + 1)), 1 << 20);
        assert!(body.chunk().await.is_err());
        assert_eq!(body.received, 0);
    }
}
