//! The interface through which jobs and files reach a host.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use system::{Error, LocalFile, Result, RunMode};
use tokio::sync::mpsc::UnboundedReceiver;

use crate::job::JobRequest;
use crate::protocol::{FromNode, ToNode};
use crate::ssh::{SshOptions, SshTarget};

/// A way to run jobs on hosts: over SSH, or in this process.
pub trait JobTransport: Send + Sync {
    /// Runs a session with a host until the job ends. The session passes either the result of the
    /// job or [`SessionInput::Lost`] to its `on_input`. If the future is dropped, the job stops after
    /// its current step.
    fn run(&self, target: SshTarget, session: Session) -> BoxFuture<'static, ()>;

    fn check_reachable<'a>(&'a self, target: &'a SshTarget) -> BoxFuture<'a, Result<()>>;

    /// Copies `file` to [`LocalFile::remote_path`] on the host.
    fn upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>>;

    fn remove_upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>>;

    /// Returns the options for tunnels and shell commands, or `None` if the transport has no SSH.
    fn ssh_options(&self) -> Option<&SshOptions>;
}

/// A job, with the channels for the messages to and from its host.
pub struct Session {
    pub request: JobRequest,
    /// The files that the host can request, keyed by SHA-256 checksum.
    pub files: BTreeMap<String, LocalFile>,
    /// The mode of the command. A dry run leaves no uploaded binary on the host.
    pub mode: RunMode,
    /// The messages for the host. Closing the channel stops the job after its current step.
    pub orders: UnboundedReceiver<ToNode>,
    pub on_input: Box<dyn Fn(SessionInput) + Send + Sync>,
}

/// An event that a session with a host passes to the caller: upload progress, a message from
/// the node, or the loss of the session.
#[derive(Debug)]
pub enum SessionInput {
    /// The progress of a file upload, reported each time the percentage increases.
    Sending {
        /// The kind of the uploaded file, for example `k3s`.
        file_kind: &'static str,
        percent: u64,
    },
    Message(FromNode),
    /// The session failed to start, or was interrupted before the node reported a result.
    Lost(Error),
}
