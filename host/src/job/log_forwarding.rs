//! Sends the log of `smartup node` to the workstation, if the job request enables forwarding.

use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use remote::protocol::FromNode;
use system::Redactor;
use tokio::sync::mpsc::{UnboundedSender, WeakUnboundedSender};

struct LogDestination {
    /// The sender of messages to the workstation. The sender is weak, because `smartup node` exits
    /// only after the channel has closed.
    outgoing: WeakUnboundedSender<FromNode>,
    redactor: Redactor,
}

impl LogDestination {
    fn new(outgoing: &UnboundedSender<FromNode>) -> Option<Self> {
        Some(Self {
            outgoing: outgoing.downgrade(),
            redactor: Redactor::new().ok()?,
        })
    }

    fn send(&self, record: &[u8]) {
        if let Some(outgoing) = self.outgoing.upgrade() {
            let text = self.redactor.redact(&String::from_utf8_lossy(record));
            // Sending fails only if the workstation has disconnected.
            let _ = outgoing.send(FromNode::Log { text });
        }
    }
}

/// A log writer that sends each record to the workstation, with the same redaction as a support
/// bundle. The writer discards the records unless the workstation has requested them. Each write
/// must contain a complete record.
#[derive(Clone, Default)]
pub struct ForwardingLogWriter(Arc<OnceLock<LogDestination>>);

impl ForwardingLogWriter {
    /// Sends all later records of this writer and its clones to `outgoing`.
    pub(super) fn start(&self, outgoing: &UnboundedSender<FromNode>) {
        if let Some(destination) = LogDestination::new(outgoing) {
            // A process serves a single job, so the destination is not set yet.
            let _ = self.0.set(destination);
        }
    }
}

impl fmt::Debug for ForwardingLogWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ForwardingLogWriter")
    }
}

impl io::Write for ForwardingLogWriter {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        if let Some(destination) = self.0.get() {
            destination.send(record);
        }
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::error::TryRecvError;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    #[test]
    fn forwards_redacted_records_without_keeping_the_channel_open() {
        let (outgoing, mut received) = unbounded_channel();
        let destination = LogDestination::new(&outgoing).unwrap();
        destination.send(b"cannot use smartup1.s3cret\n");
        drop(outgoing);
        destination.send(b"after the job\n");
        let Ok(FromNode::Log { text }) = received.try_recv() else {
            panic!("the record must be forwarded")
        };
        assert_eq!(text, "cannot use (redacted)\n");
        assert_eq!(received.try_recv().err(), Some(TryRecvError::Disconnected));
    }
}
