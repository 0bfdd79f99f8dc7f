//! Parses the response to `ListObjectsV2`. The parser ignores the XML namespace, which differs
//! between services such as Amazon S3 and Google Cloud Storage.

use roxmltree::{Document, Node};
use system::{Context as _, Error, Result};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ObjectPage {
    /// The key of each object, and its size in bytes.
    pub(super) objects: Vec<(String, u64)>,
    /// The continuation token, or `None` on the last page.
    pub(super) next: Option<String>,
}

impl ObjectPage {
    pub(super) fn parse(xml: &str) -> Result<Self> {
        let document = Document::parse(xml).context("invalid XML")?;
        let root = document.root_element();
        if !root.has_tag_name("ListBucketResult") {
            return Err(Error::failed(format!(
                "expected the element ListBucketResult, but found {}",
                root.tag_name().name()
            )));
        }

        let objects = root
            .children()
            .filter(|node| node.has_tag_name("Contents"))
            .map(|object| {
                let size = required_text(object, "Size")?.parse::<u64>();
                let key = required_text(object, "Key")?.to_owned();
                Ok((key, size.context("invalid object size")?))
            })
            .collect::<Result<Vec<_>>>()?;

        let next = match child_text(root, "IsTruncated") {
            Some("false") => None,
            Some(_) => Some(required_text(root, "NextContinuationToken")?),
            None => child_text(root, "NextContinuationToken"),
        };
        Ok(Self {
            objects,
            next: next.map(str::to_owned),
        })
    }
}

fn child_text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    parent
        .children()
        .find(|node| node.has_tag_name(name))?
        .text()
}

fn required_text<'a>(parent: Node<'a, '_>, name: &str) -> Result<&'a str> {
    child_text(parent, name).ok_or_else(|| Error::failed(format!("the element {name} is missing")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_a_page_in_any_namespace() {
        for namespace in [
            "xmlns='http://s3.amazonaws.com/doc/2006-03-01/'",
            "xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
            "",
        ] {
            let xml = format!(
                "<?xml version='1.0' encoding='UTF-8'?><ListBucketResult {namespace}>\
                 <IsTruncated>true</IsTruncated><NextContinuationToken>t=</NextContinuationToken>\
                 <Contents><Key>r&amp;d +/a</Key><Generation>1</Generation><Size>3</Size></Contents>\
                 </ListBucketResult>"
            );
            let expected = ObjectPage {
                objects: vec![("r&d +/a".into(), 3)],
                next: Some("t=".into()),
            };
            assert_eq!(ObjectPage::parse(&xml).unwrap(), expected);
        }
    }

    #[test]
    fn an_incomplete_or_foreign_response_is_no_empty_list() {
        for xml in [
            "",
            "<html><body>Sign in</body></html>",
            "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
            "<ListBucketResult><Contents><Size>3</Size></Contents></ListBucketResult>",
        ] {
            assert!(ObjectPage::parse(xml).is_err(), "{xml}");
        }
    }
}
