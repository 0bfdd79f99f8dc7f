//! Sends requests to an etcd member over gRPC and TLS.

use std::time::Duration;

use async_trait::async_trait;
use tokio::time::Instant;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::transport::etcd_endpoint::{
    EtcdChange, EtcdCredentials, EtcdEndpoint, EtcdError, EtcdStatus,
};
use crate::transport::etcd_member::{Member, MemberHealth, MemberId};
use crate::transport::proto;

/// The maximum size of an etcd response in bytes. A response can contain a page of Secrets of up to
/// 1 MiB each.
const MAX_MESSAGE_SIZE: usize = 64 << 20;

/// An etcd member on the network. Each request opens a new connection.
pub(crate) struct GrpcEndpoint {
    url: String,
    tls: ClientTlsConfig,
    timeout: Duration,
}

#[async_trait]
impl EtcdEndpoint for GrpcEndpoint {
    async fn list_members(&self) -> Result<Vec<Member>, EtcdError> {
        let path = "/etcdserverpb.Cluster/MemberList";
        let list: proto::MemberList = self.call(path, proto::Empty {}).await?;
        Ok(list.members.into_iter().map(Member::from).collect())
    }

    async fn status(&self) -> Result<EtcdStatus, EtcdError> {
        let path = "/etcdserverpb.Maintenance/Status";
        let status: proto::Status = self.call(path, proto::Empty {}).await?;
        Ok(EtcdStatus {
            storage_version: status.storage_version.clone(),
            downgrade_enabled: status.downgrade.as_ref().is_some_and(|d| d.enabled),
            health: status.into(),
        })
    }

    async fn read_range(&self, range: proto::Range) -> Result<proto::Values, EtcdError> {
        self.call("/etcdserverpb.KV/Range", range).await
    }

    async fn change(&self, change: EtcdChange) -> Result<(), EtcdError> {
        let downgrade = |action, version| {
            let message = proto::Downgrade { action, version };
            self.call("/etcdserverpb.Maintenance/Downgrade", message)
        };

        let _: proto::Empty = match change {
            EtcdChange::Promote(MemberId(id)) => {
                let path = "/etcdserverpb.Cluster/MemberPromote";
                self.call(path, proto::Promote { id }).await?
            }
            EtcdChange::Remove(MemberId(id)) => {
                let path = "/etcdserverpb.Cluster/MemberRemove";
                self.call(path, proto::Remove { id }).await?
            }
            EtcdChange::EnableDowngrade(minor) => {
                downgrade(proto::Downgrade::ENABLE, minor).await?
            }
            EtcdChange::CancelDowngrade => {
                downgrade(proto::Downgrade::CANCEL, String::new()).await?
            }
            EtcdChange::DeleteKey(key) => {
                let message = proto::DeleteRange { key: key.into() };
                self.call("/etcdserverpb.KV/DeleteRange", message).await?
            }
        };
        Ok(())
    }
}

impl GrpcEndpoint {
    pub(crate) fn new(url: &str, credentials: &EtcdCredentials, timeout: Duration) -> Self {
        let EtcdCredentials {
            ca,
            certificate,
            key,
        } = credentials;
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(ca))
            .identity(Identity::from_pem(certificate, key));
        Self {
            url: url.to_owned(),
            tls,
            timeout,
        }
    }

    pub(crate) async fn call<Q, A>(&self, path: &'static str, message: Q) -> Result<A, EtcdError>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let url = self.url.as_str();
        let timeout = self.timeout;
        let unreachable = |reason: String| EtcdError::Unreachable {
            url: url.to_owned(),
            reason,
        };
        let endpoint = Endpoint::from_shared(url.to_owned())
            .map(|e| e.connect_timeout(timeout).timeout(timeout))
            .and_then(|e| match e.uri().scheme_str() {
                Some("http") => Ok(e),
                _ => e.tls_config(self.tls.clone()),
            })
            .map_err(|e| unreachable(root_cause(&e)))?;

        let call = async {
            let channel: Channel = endpoint
                .connect()
                .await
                .map_err(|e| unreachable(root_cause(&e)))?;
            let mut grpc =
                tonic::client::Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_SIZE);
            grpc.ready()
                .await
                .map_err(|e| unreachable(root_cause(&e)))?;

            let codec = ProstCodec::<Q, A>::default();
            grpc.unary(
                Request::new(message),
                PathAndQuery::from_static(path),
                codec,
            )
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| EtcdError::from_status(url, &status))
        };

        // The outer timeout covers the whole request, because the connect timeout excludes the TLS
        // handshake.
        let started = Instant::now();
        let result = tokio::time::timeout(timeout, call)
            .await
            .unwrap_or_else(|_| {
                Err(unreachable(format!(
                    "no response within {}s",
                    timeout.as_secs()
                )))
            });

        let method = path.rsplit('/').next().unwrap_or_default();
        if !matches!(method, "MemberList" | "Range" | "Status") {
            let error = result.as_ref().err().map(ToString::to_string);
            let duration = started.elapsed();
            tracing::debug!(
                method,
                url,
                error,
                ?duration,
                "sent a write request to etcd"
            );
        }

        result
    }
}

impl EtcdError {
    /// Classifies a gRPC error by its message (api/v3rpc/rpctypes/error.go in etcd), because
    /// several etcd errors share the same status code.
    fn from_status(url: &str, status: &Status) -> Self {
        let url = url.to_owned();
        match status.message() {
            m if m.contains("can only promote a learner member which is in sync with leader") => {
                Self::NotInSync
            }
            m if m.contains("can only promote a learner member") => Self::NotALearner,
            m if m.contains("rpc not supported for learner") => Self::UnsupportedByLearner { url },
            m if m.contains("member not found") => Self::NoSuchMember { url },
            m if m.contains("unhealthy cluster") => Self::Unhealthy { url },
            m if m.contains("not enough started members") => Self::TooFewWouldRemain { url },
            m if m.starts_with("etcdserver:") => Self::Refused {
                url,
                reason: m.to_owned(),
            },
            m => match status.code() {
                Code::DeadlineExceeded | Code::Cancelled => Self::Unreachable {
                    url,
                    reason: "the request timed out".into(),
                },
                Code::Unavailable | Code::Unknown => Self::Unreachable {
                    url,
                    reason: root_cause(status),
                },
                code => Self::Refused {
                    url,
                    reason: format!("{m} ({code})"),
                },
            },
        }
    }
}

/// Returns the message of the innermost cause of a transport error. The message of the outer error
/// is too generic.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    match deepest.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => deepest.to_string(),
    }
}

impl From<proto::Member> for Member {
    fn from(m: proto::Member) -> Self {
        Self {
            id: MemberId(m.id),
            name: m.name,
            peer_urls: m.peer_urls,
            client_urls: m.client_urls,
            learner: m.learner,
        }
    }
}

impl From<proto::Status> for MemberHealth {
    fn from(s: proto::Status) -> Self {
        Self {
            id: MemberId(s.header.map_or(0, |h| h.member_id)),
            version: s.version,
            db_size: u64::try_from(s.db_size).unwrap_or(0),
            db_size_in_use: u64::try_from(s.db_size_in_use).unwrap_or(0),
            leader: (s.leader != 0).then_some(MemberId(s.leader)),
            raft_index: s.raft_index,
            learner: s.learner,
            errors: s.errors,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_etcd_errors_by_message() {
        let classify = |code, text: &str| EtcdError::from_status("u", &Status::new(code, text));
        let sync = "etcdserver: can only promote a learner member which is in sync with leader";
        assert!(matches!(
            classify(Code::FailedPrecondition, sync),
            EtcdError::NotInSync
        ));
        assert!(matches!(
            classify(
                Code::FailedPrecondition,
                "etcdserver: can only promote a learner member"
            ),
            EtcdError::NotALearner
        ));
        assert!(matches!(
            classify(
                Code::Unavailable,
                "etcdserver: rpc not supported for learner"
            ),
            EtcdError::UnsupportedByLearner { .. }
        ));
        assert!(matches!(
            classify(Code::Unavailable, "etcdserver: no leader"),
            EtcdError::Refused { .. }
        ));
        assert!(matches!(
            classify(Code::NotFound, "etcdserver: member not found"),
            EtcdError::NoSuchMember { .. }
        ));
        assert!(matches!(
            classify(Code::Unavailable, "etcdserver: unhealthy cluster"),
            EtcdError::Unhealthy { .. }
        ));
        let few = "etcdserver: re-configuration failed due to not enough started members";
        assert!(matches!(
            classify(Code::FailedPrecondition, few),
            EtcdError::TooFewWouldRemain { .. }
        ));
        assert!(matches!(
            classify(Code::DeadlineExceeded, "timeout"),
            EtcdError::Unreachable { .. }
        ));
    }
}
