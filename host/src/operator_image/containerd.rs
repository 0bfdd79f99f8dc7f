//! A client for the gRPC API of the containerd in k3s (`services/images/v1/images.proto`). A call
//! takes about 1 ms, while `k3s ctr` takes 100 ms or more.

use std::time::Duration;

use system::{Error, Machine, Result};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

const SOCKET: &str = "/run/k3s/containerd/containerd.sock";
/// The containerd namespace that contains the images of the kubelet.
const NAMESPACE: &str = "k8s.io";
/// The timeout for connecting to containerd and for each request. containerd responds within
/// milliseconds unless the disk is busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of looking up an image name in containerd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ContainerdImage {
    /// containerd is unreachable, because k3s is not running.
    NotRunning,
    /// containerd is running and has no image with the requested name.
    Missing,
    /// containerd has an image with the requested name. The value is the manifest digest.
    Digest(String),
}

/// Looks up an image by name in containerd.
///
/// # Errors
/// Fails if containerd is running and returns an unexpected error.
pub(super) async fn find_image(machine: &Machine, name: &str) -> Result<ContainerdImage> {
    if !machine.fs.exists(SOCKET)? {
        return Ok(ContainerdImage::NotRunning);
    }
    let response = call_method::<_, proto::GetImageResponse>(
        "/containerd.services.images.v1.Images/Get",
        proto::NameMessage {
            name: name.to_owned(),
        },
    )
    .await;
    match response {
        Ok(found) => Ok(ContainerdImage::Digest(found.digest())),
        Err(status) if status.code() == Code::NotFound => Ok(ContainerdImage::Missing),
        // A stopped k3s leaves a socket without a listener. A k3s that is stopping closes the
        // connection.
        Err(status) if status.code() == Code::Unavailable || is_connection_lost(&status) => {
            Ok(ContainerdImage::NotRunning)
        }
        Err(status) => Err(call_error(&format!("cannot look up image {name}"), &status)),
    }
}

/// Removes an image from containerd. Returns false if the image does not exist or containerd is not
/// running.
///
/// # Errors
/// Fails if containerd is running and cannot remove the image.
pub(super) async fn remove_image(machine: &Machine, name: &str) -> Result<bool> {
    if matches!(
        find_image(machine, name).await?,
        ContainerdImage::NotRunning | ContainerdImage::Missing
    ) {
        return Ok(false);
    }
    let name = proto::NameMessage {
        name: name.to_owned(),
    };
    match call_method::<_, proto::EmptyMessage>(
        "/containerd.services.images.v1.Images/Delete",
        name.clone(),
    )
    .await
    {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::NotFound => Ok(false),
        Err(status) => Err(call_error(
            &format!("cannot remove image {}", name.name),
            &status,
        )),
    }
}

/// Returns true for a transport error, which means that the connection closed before the response
/// arrived.
fn is_connection_lost(status: &Status) -> bool {
    std::error::Error::source(status)
        .is_some_and(<dyn std::error::Error>::is::<tonic::transport::Error>)
}

fn call_error(context: &str, status: &Status) -> Error {
    Error::failed(format!("{context}: containerd: {}", status.message()))
}

async fn call_method<Req, Resp>(path: &'static str, message: Req) -> Result<Resp, Status>
where
    Req: prost::Message + Send + Sync + 'static,
    Resp: prost::Message + Default + Send + Sync + 'static,
{
    let unavailable = |e: tonic::transport::Error| Status::unavailable(e.to_string());
    let endpoint = Endpoint::from_shared(format!("unix:{SOCKET}"))
        .map_err(unavailable)?
        .connect_timeout(REQUEST_TIMEOUT)
        .timeout(REQUEST_TIMEOUT);
    let mut grpc = tonic::client::Grpc::new(endpoint.connect().await.map_err(unavailable)?);
    grpc.ready().await.map_err(unavailable)?;

    let mut request = Request::new(message);
    request.metadata_mut().insert(
        "containerd-namespace",
        MetadataValue::from_static(NAMESPACE),
    );

    let codec = ProstCodec::<Req, Resp>::default();
    grpc.unary(request, PathAndQuery::from_static(path), codec)
        .await
        .map(tonic::Response::into_inner)
}

/// The subset of the containerd protobuf messages that smartup uses. The field numbers must match
/// the containerd API.
mod proto {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct EmptyMessage {}

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct NameMessage {
        #[prost(string, tag = "1")]
        pub name: String,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct GetImageResponse {
        #[prost(message, optional, tag = "1")]
        pub image: Option<Image>,
    }

    impl GetImageResponse {
        /// Returns the digest of the image, or an empty string if the response has no digest. An
        /// empty string matches no image.
        pub fn digest(self) -> String {
            let target = self.image.and_then(|image| image.target);
            target.map_or_default(|target| target.digest)
        }
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Image {
        #[prost(message, optional, tag = "3")]
        pub target: Option<Descriptor>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Descriptor {
        #[prost(string, tag = "2")]
        pub digest: String,
    }
}
