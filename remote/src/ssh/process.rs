//! A process that runs on a remote host over SSH.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use russh::client::Msg;
use russh::{Channel, ChannelMsg, ChannelReadHalf, Sig};
use tokio::io::{AsyncWrite, AsyncWriteExt as _, BufReader, DuplexStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::stderr_tail::StderrTail;
use super::tunnel_stream::TunnelStream;

/// The size of the buffer for the unread stdout of a remote command, in bytes.
const STDOUT_BUFFER_BYTES: usize = 64 * 1024;

/// The SSH extended data type for stderr (RFC 4254, section 5.2).
const EXTENDED_DATA_STDERR: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandExit {
    Code(u32),
    /// The command was terminated by the given signal. The name has no `SIG` prefix.
    Signal(String),
    /// The connection closed before the exit status arrived. The effects of the command are
    /// unknown, and the command may still be running.
    Lost,
}

/// The stdout of a remote command. The stream reaches EOF when the command exits or the connection
/// closes.
pub type Stdout = BufReader<DuplexStream>;

/// A running remote command. Dropping the value closes stdin, but does not terminate the command.
pub struct RemoteProcess {
    /// The stdin of the command. Calling `shutdown` or dropping the value sends EOF.
    pub stdin: Option<RemoteStdin>,
    /// The stdout of the command. The command blocks unless the stream is read or dropped, because
    /// only about 64 KiB are buffered.
    pub stdout: Option<Stdout>,
    stderr: StderrTail,
    exit: JoinHandle<CommandExit>,
}

impl RemoteProcess {
    /// Wraps an SSH channel on which a command was started.
    pub(super) fn new(channel: Channel<Msg>) -> Self {
        let (read, write) = channel.split();
        let (output, stdout) = tokio::io::duplex(STDOUT_BUFFER_BYTES);
        let (eof_sender, eof_receiver) = oneshot::channel::<()>();
        let closed = CancellationToken::new();
        let stderr = StderrTail::default();

        let stdin = RemoteStdin {
            data: TunnelStream::new(Box::pin(write.make_writer()), closed.clone()),
            eof_sender: Some(eof_sender),
        };
        tokio::spawn(async move {
            let _ = eof_receiver.await;
            // The connection may already be closed.
            let _ = write.eof().await;
        });
        let exit = tokio::spawn(drain_channel(read, output, stderr.clone(), closed));
        Self {
            stdin: Some(stdin),
            stdout: Some(BufReader::new(stdout)),
            stderr,
            exit,
        }
    }

    /// Waits for the command to exit. Closes stdin and drops stdout first, unless the caller has
    /// taken the streams.
    pub async fn wait(&mut self) -> CommandExit {
        self.stdin = None;
        self.stdout = None;
        (&mut self.exit).await.unwrap_or(CommandExit::Lost)
    }

    /// Returns the last 8 KiB that the command has written to stderr so far.
    pub fn stderr(&self) -> String {
        self.stderr.text()
    }
}

/// Forwards the output of the command until the channel closes, and returns the exit status.
async fn drain_channel(
    mut channel: ChannelReadHalf,
    mut output: DuplexStream,
    stderr: StderrTail,
    closed: CancellationToken,
) -> CommandExit {
    let _closed_guard = closed.drop_guard();
    let mut exit = CommandExit::Lost;

    while let Some(message) = channel.wait().await {
        match message {
            // A write error only means that the reader of stdout was dropped.
            ChannelMsg::Data { data } => drop(output.write_all(&data).await),
            ChannelMsg::ExtendedData {
                data,
                ext: EXTENDED_DATA_STDERR,
            } => stderr.push(&data),
            ChannelMsg::Eof => drop(output.shutdown().await),
            ChannelMsg::ExitStatus { exit_status } => exit = CommandExit::Code(exit_status),
            ChannelMsg::ExitSignal { signal_name, .. } => {
                exit = CommandExit::Signal(name_of_signal(signal_name));
            }
            _ => {}
        }
    }
    exit
}

fn name_of_signal(signal: Sig) -> String {
    match signal {
        Sig::Custom(name) => name,
        known => format!("{known:?}"),
    }
}

/// The stdin of a remote command. Writing fails with `BrokenPipe` after the command has exited.
pub struct RemoteStdin {
    data: TunnelStream<Pin<Box<dyn AsyncWrite + Send>>>,
    eof_sender: Option<oneshot::Sender<()>>,
}

impl AsyncWrite for RemoteStdin {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.eof_sender {
            Some(_) => Pin::new(&mut self.data).poll_write(cx, data),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    /// Does nothing, because written data is passed to the connection immediately.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.eof_sender = None;
        Poll::Ready(Ok(()))
    }
}
