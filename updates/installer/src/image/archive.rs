//! Writes the operator image as a tar archive. The image contains only the smartup binary.

use std::fs::File;
use std::io::{self, Read, Write};

use ring::digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use system::FileSystem;
use tar::{Builder, EntryType, Header};

use super::{ImageReference, StaticBinary};

const BINARY_NAME: &str = "smartup";
/// The creation time in the image metadata. The time is fixed, so that the image is reproducible.
const CREATED: &str = "1970-01-01T00:00:00Z";

/// A container image that contains a single static binary and no base image.
///
/// The archive is a tar file that is valid both as an OCI image layout and as `docker save` output.
/// k3s, `ctr images import` and `docker load` can therefore all import the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorImage {
    binary: StaticBinary,
    reference: ImageReference,
}

impl OperatorImage {
    /// Creates the image of a binary. `build` identifies the binary's sources. The tag is
    /// `VERSION-BUILD`, and is therefore the same for all CPU architectures.
    pub fn of_binary(binary: StaticBinary, version: &str, build: &str) -> Self {
        let reference = ImageReference::of_build(version, build);
        Self { binary, reference }
    }

    pub fn reference(&self) -> &ImageReference {
        &self.reference
    }

    /// Writes the image as a tar archive, and returns the manifest digest in the form
    /// `sha256:HASH`. The binary is streamed three times and is never fully loaded into memory.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the binary has changed since [`StaticBinary`] inspected the
    /// file.
    pub fn write_archive(&self, writer: impl Write) -> io::Result<String> {
        if FileSystem::local().hash(&self.binary.path)? != self.binary.sha256 {
            return Err(self.changed_error());
        }
        let layer = self.hash_layer()?;
        let (config, manifest) = self.config_and_manifest(&layer);
        self.write_tar(writer, &layer, &config, &manifest)?
            .then(|| ImageBlob::of(&manifest).digest())
            .ok_or_else(|| self.changed_error())
    }

    /// Returns the error for a binary that changed while the image was being built.
    fn changed_error(&self) -> io::Error {
        io::Error::other(format!(
            "{} changed while the image was being built",
            self.binary.path.display()
        ))
    }

    /// Returns true if `digest` is the manifest digest or the config digest of this image.
    /// containerd, and Docker with the containerd image store, identify an image by the manifest
    /// digest. Docker otherwise uses the config digest. This function reads the binary once.
    ///
    /// # Errors
    /// Fails if the binary cannot be read.
    pub fn has_digest(&self, digest: &str) -> io::Result<bool> {
        let (config, manifest) = self.config_and_manifest(&self.hash_layer()?);
        Ok([manifest, config]
            .iter()
            .any(|content| ImageBlob::of(content).digest() == digest))
    }

    fn hash_layer(&self) -> io::Result<ImageBlob> {
        let mut hashing = HashingReader::new(open_layer(&self.binary)?);
        io::copy(&mut hashing, &mut io::sink())?;
        Ok(hashing.blob())
    }

    /// Returns the image config and the image manifest, serialized as JSON.
    fn config_and_manifest(&self, layer: &ImageBlob) -> (Vec<u8>, Vec<u8>) {
        let config = json!({
            "created": CREATED,
            "architecture": self.binary.arch,
            "os": "linux",
            "config": { "Entrypoint": [format!("/{BINARY_NAME}")], "WorkingDir": "/" },
            "rootfs": { "type": "layers", "diff_ids": [layer.digest()] },
            "history": [{ "created": CREATED, "created_by": "smartup operator image" }],
        });
        let config = config.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": ImageBlob::of(&config).descriptor("config.v1+json"),
            "layers": [layer.descriptor("layer.v1.tar")],
        });
        (config, manifest.to_string().into_bytes())
    }

    /// Writes the metadata and the layer as a tar archive. Returns true if the written layer
    /// matches the hash and size in `layer`.
    fn write_tar(
        &self,
        writer: impl Write,
        layer: &ImageBlob,
        config: &[u8],
        manifest: &[u8],
    ) -> io::Result<bool> {
        let config_blob = ImageBlob::of(config);
        let manifest_blob = ImageBlob::of(manifest);

        // containerd reads the full reference from its own annotation. The OCI annotation contains
        // only the tag.
        let name = self.reference.to_string();
        let descriptor = IndexEntry {
            descriptor: manifest_blob.descriptor("manifest.v1+json"),
            platform: json!({ "architecture": self.binary.arch, "os": "linux" }),
            annotations: json!({
                "io.containerd.image.name": name,
                "org.opencontainers.image.ref.name": self.reference.tag(),
            }),
        };

        let index = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.index.v1+json",
            "manifests": [descriptor],
        });
        let docker =
            json!([{ "Config": config_blob.path(), "RepoTags": [name], "Layers": [layer.path()] }]);

        let mut tar = Builder::new(writer);
        for directory in ["blobs/", "blobs/sha256/"] {
            tar.append_data(
                &mut tar_header(EntryType::Directory, 0o755, 0),
                directory,
                io::empty(),
            )?;
        }
        for (path, content) in [
            (
                "oci-layout",
                json!({ "imageLayoutVersion": "1.0.0" })
                    .to_string()
                    .as_bytes(),
            ),
            ("index.json", index.to_string().as_bytes()),
            ("manifest.json", docker.to_string().as_bytes()),
            (&config_blob.path(), config),
            (&manifest_blob.path(), manifest),
        ] {
            append_file(&mut tar, path, ImageBlob::of(content).size, &mut &*content)?;
        }

        let mut hashing = HashingReader::new(self::open_layer(&self.binary)?);
        append_file(&mut tar, &layer.path(), layer.size, &mut hashing)?;
        let is_unchanged = hashing.blob() == *layer;

        tar.into_inner()?.flush()?;
        Ok(is_unchanged)
    }
}

/// An entry of an OCI image index, which extends the content descriptor of a manifest.
#[derive(Serialize)]
struct IndexEntry {
    #[serde(flatten)]
    descriptor: Value,
    platform: Value,
    annotations: Value,
}

/// Appends a world-readable file to a tar archive.
fn append_file(
    tar: &mut Builder<impl Write>,
    path: &str,
    size: u64,
    content: &mut dyn Read,
) -> io::Result<()> {
    tar.append_data(
        &mut tar_header(EntryType::Regular, 0o644, size),
        path,
        content,
    )
}

/// The file `index.json` of an OCI image layout.
#[derive(Deserialize)]
struct ImageIndex {
    manifests: Vec<ManifestDescriptor>,
}

/// An entry in `index.json` of an OCI image layout, which identifies an image manifest by digest.
#[derive(Deserialize)]
struct ManifestDescriptor {
    digest: String,
}

/// Returns the manifest digest from `index.json` in an archive that smartup wrote, without reading
/// the layer. Returns `None` if the archive has no index with a digest.
///
/// # Errors
/// Fails if the archive cannot be read, or if the index is invalid.
pub fn archived_digest(archive: impl Read) -> io::Result<Option<String>> {
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        if entry.path_bytes().as_ref() == b"index.json" {
            let ImageIndex { manifests } = serde_json::from_reader(entry)?;
            return Ok(manifests.into_iter().next().map(|first| first.digest));
        }
    }
    Ok(None)
}

/// Returns a reader for the only layer of the image, which is a tar archive with just the binary.
fn open_layer(binary: &StaticBinary) -> io::Result<impl Read + use<>> {
    let mut header = tar_header(EntryType::Regular, 0o755, binary.size);
    header.set_path(BINARY_NAME)?;
    header.set_cksum();
    let padding = binary.size.next_multiple_of(BLOCK_SIZE) - binary.size;
    let file = File::open(&binary.path)?.take(binary.size);
    // A tar archive ends with two blocks of zeros.
    Ok(io::Cursor::new(header.as_bytes().to_vec())
        .chain(file)
        .chain(io::repeat(0).take(padding + 2 * BLOCK_SIZE)))
}

/// The block size of a tar archive in bytes (tar(5)).
const BLOCK_SIZE: u64 = 512;

/// Returns a tar header with root as the owner and a modification time of 0.
fn tar_header(kind: EntryType, mode: u32, size: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

/// The hash and size of a content-addressed blob in the image.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ImageBlob {
    sha256: String,
    size: u64,
}

impl ImageBlob {
    fn of(bytes: &[u8]) -> Self {
        Self {
            sha256: system::sha256_hex(bytes),
            size: bytes.len() as u64,
        }
    }

    fn digest(&self) -> String {
        format!("sha256:{}", self.sha256)
    }

    /// Returns the OCI content descriptor of the blob. `kind` is the suffix of the media type.
    fn descriptor(&self, kind: &str) -> Value {
        json!({
            "mediaType": format!("application/vnd.oci.image.{kind}"),
            "digest": self.digest(),
            "size": self.size,
        })
    }

    fn path(&self) -> String {
        format!("blobs/sha256/{}", self.sha256)
    }
}

/// A reader that computes the SHA-256 and the size of the data that is read.
struct HashingReader<R> {
    reader: R,
    hasher: digest::Context,
    size: u64,
}

impl<R: Read> HashingReader<R> {
    fn new(reader: R) -> Self {
        Self {
            reader,
            hasher: digest::Context::new(&digest::SHA256),
            size: 0,
        }
    }

    fn blob(self) -> ImageBlob {
        ImageBlob {
            sha256: system::encode_hex(self.hasher.finish().as_ref()),
            size: self.size,
        }
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.reader.read(buffer)?;
        self.hasher.update(&buffer[..n]);
        self.size += n as u64;
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::image::binary::tests::elf;

    /// Creates an image from a fake binary, which consists of ELF headers followed by `payload`.
    fn image(payload: &[u8]) -> (tempfile::NamedTempFile, OperatorImage) {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [elf(62, &[1]).as_slice(), payload].concat()).unwrap();
        let binary = StaticBinary::read(file.path()).unwrap();
        let image = OperatorImage::of_binary(binary, "1.2.3", "0123456789ab");
        (file, image)
    }

    fn written(image: &OperatorImage) -> (Vec<u8>, String) {
        let mut bytes = Vec::new();
        let digest = image.write_archive(&mut bytes).unwrap();
        (bytes, digest)
    }

    /// Returns the files of a tar archive by name, each with the content and the UID, GID, mtime
    /// and mode.
    fn files(tar: &[u8]) -> BTreeMap<String, (Vec<u8>, [u64; 4])> {
        let mut found = BTreeMap::new();
        for entry in tar::Archive::new(tar).entries().unwrap() {
            let mut entry = entry.unwrap();
            let (name, header) = (
                entry.path().unwrap().display().to_string(),
                entry.header().clone(),
            );
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            let attributes = [
                header.uid().unwrap(),
                header.gid().unwrap(),
                header.mtime().unwrap(),
                u64::from(header.mode().unwrap()),
            ];
            found.insert(name, (content, attributes));
        }
        found
    }

    #[test]
    fn the_archive_depends_only_on_the_content_of_the_binary() {
        let ((_a, a), (_b, b)) = (image(b"x"), image(b"x"));
        assert_eq!(written(&a), written(&b));
        let (_c, c) = image(b"y");
        assert_ne!(written(&a).1, written(&c).1);
    }

    #[test]
    fn the_tag_depends_on_the_build_and_not_on_the_architecture() {
        let reference = |machine: u16, build: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), elf(machine, &[1])).unwrap();
            let binary = StaticBinary::read(file.path()).unwrap();
            OperatorImage::of_binary(binary, "1.2.3", build).reference
        };
        let (amd64, arm64) = (62, 183);
        assert_eq!(reference(amd64, "aaaa"), reference(arm64, "aaaa"));
        assert_ne!(reference(amd64, "aaaa"), reference(amd64, "bbbb"));
    }

    #[test]
    fn an_image_matches_only_its_own_digests() {
        let ((_a, a), (_b, b)) = (image(b"x"), image(b"y"));
        let (bytes, digest) = written(&a);
        assert!(a.has_digest(&digest).unwrap());
        assert!(!b.has_digest(&digest).unwrap());
        assert!(!a.has_digest("").unwrap());

        let docker: Value = serde_json::from_slice(&files(&bytes)["manifest.json"].0).unwrap();
        let config = docker[0]["Config"].as_str().unwrap();
        let id = config.replace("blobs/sha256/", "sha256:");
        assert!(a.has_digest(&id).unwrap());
        assert!(!b.has_digest(&id).unwrap());
    }

    #[test]
    fn the_digest_is_read_from_the_start_of_the_archive() {
        let (_file, image) = image(&vec![7; 100_000]);
        let (bytes, digest) = written(&image);
        assert_eq!(archived_digest(&bytes[..10_000]).unwrap(), Some(digest));
        assert_eq!(archived_digest(&[0; 1024][..]).unwrap(), None);
    }

    #[test]
    fn every_digest_in_the_archive_matches_its_blob() {
        let (_file, image) = image(&vec![7; 100_000]);
        let (bytes, digest) = written(&image);
        let files = files(&bytes);
        let json = |name: &str| -> Value { serde_json::from_slice(&files[name].0).unwrap() };
        let follow = |descriptor: &Value| {
            let hash = descriptor["digest"]
                .as_str()
                .unwrap()
                .strip_prefix("sha256:")
                .unwrap();
            let content = files[&format!("blobs/sha256/{hash}")].0.clone();
            assert_eq!(
                ImageBlob::of(&content),
                ImageBlob {
                    sha256: hash.into(),
                    size: descriptor["size"].as_u64().unwrap()
                }
            );
            content
        };
        assert_eq!(json("oci-layout")["imageLayoutVersion"], "1.0.0");
        let descriptor = &json("index.json")["manifests"][0];
        assert_eq!(descriptor["digest"], digest);
        assert_eq!(
            descriptor["annotations"]["io.containerd.image.name"],
            image.reference().to_string()
        );
        let manifest: Value = serde_json::from_slice(&follow(descriptor)).unwrap();
        let config: Value = serde_json::from_slice(&follow(&manifest["config"])).unwrap();
        let layer = follow(&manifest["layers"][0]);
        assert_eq!(
            config["rootfs"]["diff_ids"][0], manifest["layers"][0]["digest"],
            "the layer must be uncompressed"
        );
        assert_eq!(
            (&config["architecture"], &config["config"]["Entrypoint"][0]),
            (&json!("amd64"), &json!("/smartup"))
        );

        // The Docker manifest refers to the same blobs.
        let docker = &json("manifest.json")[0];
        assert_eq!(docker["RepoTags"][0], image.reference().to_string());
        assert_eq!(
            files[docker["Config"].as_str().unwrap()].0,
            follow(&manifest["config"])
        );
        assert_eq!(files[docker["Layers"][0].as_str().unwrap()].0, layer);

        let inner = self::files(&layer);
        assert_eq!(inner.keys().collect::<Vec<_>>(), ["smartup"]);
        assert_eq!(inner["smartup"].1, [0, 0, 0, 0o755]);
        assert!(inner["smartup"].0.ends_with(&vec![7; 100_000]));
        assert!(
            files
                .values()
                .all(|(_, attributes)| attributes[..3] == [0, 0, 0]),
            "the UID, GID and mtime must be 0"
        );
    }

    #[test]
    fn writing_fails_if_the_binary_has_changed() {
        let (file, image) = image(&[7; 1000]);
        let mut bytes = std::fs::read(file.path()).unwrap();
        *bytes.last_mut().unwrap() = 8;
        std::fs::write(file.path(), &bytes).unwrap();
        assert_eq!(
            image.write_archive(io::sink()).unwrap_err().to_string(),
            image.changed_error().to_string()
        );
        std::fs::write(file.path(), &bytes[..100]).unwrap();
        assert!(image.write_archive(io::sink()).is_err());
    }
}
