//! Lists objects with only one object in memory at a time.
//!
//! A tenant decides the size of its objects, up to etcd's limit of 1.5 MB. A page of a useful length can
//! therefore exceed the controller's memory, so each response is also split while it arrives.

use std::pin::pin;

use futures::AsyncBufReadExt as _;
use kube::api::{Api, ListParams, Request};
use kube::core::ListMeta;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The number of objects per request, as in kubectl.
const PAGE_SIZE: u32 = 500;
/// The nesting of an item, which is inside the list object and its array `items`.
const ITEM_DEPTH: usize = 3;

/// Calls `visit` for each object that matches `params`.
///
/// # Errors
/// Fails if a request fails, if a response is invalid or incomplete, or if `visit` fails.
pub(crate) async fn visit_objects<K: kube::Resource + DeserializeOwned>(
    api: Api<K>,
    mut params: ListParams,
    mut visit: impl FnMut(K) -> kube::Result<()>,
) -> kube::Result<()> {
    // A limit would turn a read from the API server's cache into a consistent read.
    if params.resource_version.is_none() {
        params.limit = Some(PAGE_SIZE);
    }
    let collection = Request::new(api.resource_url());
    let client = api.into_client();

    loop {
        let request = collection
            .list(&params)
            .map_err(kube::Error::BuildRequest)?;
        let mut body = pin!(client.request_stream(request).await?);
        let mut page = PageSplitter::default();

        loop {
            let chunk = body.fill_buf().await.map_err(transport_error)?;
            let length = chunk.len();
            if length == 0 {
                break;
            }
            page.feed(chunk, |item| visit(parse(item)?))?;
            body.consume_unpin(length);
        }

        let rest: Envelope = parse(&page.envelope)?;
        params.continue_token = rest.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> kube::Result<T> {
    serde_json::from_slice(json).map_err(kube::Error::SerdeError)
}

/// Returns the error that kube has wrapped, so that an interrupted response counts as transient.
fn transport_error(error: std::io::Error) -> kube::Error {
    error
        .downcast()
        .unwrap_or_else(|other| kube::Error::Service(other.into()))
}

#[derive(Deserialize)]
struct Envelope {
    #[serde(default)]
    metadata: ListMeta,
}

/// Separates the items of a list in JSON from the text around them.
#[derive(Default)]
struct PageSplitter {
    /// The list with a `0` instead of each item.
    envelope: Vec<u8>,
    /// The received part of the current item.
    item: Vec<u8>,
    depth: usize,
    /// True if the open value at depth 2 is an array. `items` is the only array of a list.
    is_in_items: bool,
    is_in_string: bool,
    is_escaped: bool,
}

impl PageSplitter {
    /// Consumes the next part of the response, and calls `on_item` for each item that is now complete.
    fn feed(
        &mut self,
        mut chunk: &[u8],
        mut on_item: impl FnMut(&[u8]) -> kube::Result<()>,
    ) -> kube::Result<()> {
        while !chunk.is_empty() {
            let was_in_item = self.is_in_item();
            let (scanned, rest) = chunk.split_at(self.scan(chunk));
            chunk = rest;

            match (was_in_item, self.is_in_item()) {
                (false, false) => self.envelope.extend_from_slice(scanned),
                (false, true) => {
                    let (before, opening) = scanned.split_at(scanned.len() - 1);
                    self.envelope.extend(before.iter().chain(b"0"));
                    self.item.extend_from_slice(opening);
                }
                (true, true) => self.item.extend_from_slice(scanned),
                (true, false) => {
                    self.item.extend_from_slice(scanned);
                    on_item(&self.item)?;
                    self.item.clear();
                }
            }
        }
        Ok(())
    }

    fn is_in_item(&self) -> bool {
        self.is_in_items && self.depth >= ITEM_DEPTH
    }

    /// Advances to the byte that starts or ends an item, or to the end. Returns the number of bytes.
    fn scan(&mut self, chunk: &[u8]) -> usize {
        let was_in_item = self.is_in_item();
        let mut at = 0;

        while let Some(&byte) = chunk.get(at) {
            at += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => {
                    let rest = chunk.get(at..).unwrap_or_default();
                    at += memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len());
                }
                b'{' | b'[' => {
                    self.depth += 1;
                    if self.depth == ITEM_DEPTH - 1 {
                        self.is_in_items = byte == b'[';
                    }
                }
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if self.is_in_item() != was_in_item {
                break;
            }
        }
        at
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use kube::ResourceExt as _;
    use kubernetes_fake_api::FakeApi;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    proptest! {
        #[test]
        fn the_items_do_not_depend_on_the_chunks(
            texts in prop::collection::vec(r#"[\\"{}\[\],a]{0,6}"#, 0..4),
            size in 1..40_usize,
        ) {
            let items: Vec<_> = texts.iter().map(|text| json!({ text: [{ "a": text }] })).collect();
            let list = json!({ "items": items, "metadata": { "continue": "[{", "other": { "a": [] } } });
            let text = list.to_string();

            let (mut page, mut found) = (PageSplitter::default(), Vec::<Value>::new());
            for chunk in text.as_bytes().chunks(size) {
                prop_assert!(parse::<Envelope>(&page.envelope).is_err(), "a part is no list");
                page.feed(chunk, |item| parse(item).map(|item| found.push(item))).unwrap();
            }

            prop_assert_eq!(found, items);
            let rest: Envelope = parse(&page.envelope).unwrap();
            prop_assert_eq!(rest.metadata.continue_.as_deref(), Some("[{"));
        }
    }

    #[tokio::test]
    async fn all_pages_are_read() {
        let api = FakeApi::default();
        api.on(|_, request| {
            assert!(request.query.contains("limit=500"));
            let (name, next) = if request.query.contains("continue=next") {
                ("b", "")
            } else {
                ("a", "next")
            };
            let items = json!([{ "metadata": { "name": name } }]);
            Some((
                200,
                json!({ "metadata": { "continue": next }, "items": items }),
            ))
        });

        let mut names = Vec::new();
        let visit = |pod: Pod| {
            names.push(pod.name_any());
            Ok(())
        };
        visit_objects(Api::all(api.client()), ListParams::default(), visit)
            .await
            .unwrap();
        assert_eq!(names, ["a", "b"]);
    }
}
