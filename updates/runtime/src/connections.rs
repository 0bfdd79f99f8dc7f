//! Accepts TCP connections so that idle clients cannot lock out other clients.

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::{AbortHandle, AbortRegistration};
use tokio::net::{TcpListener, TcpStream};

/// The number of newer connections after which a connection is closed. The value is therefore also
/// the maximum number of open connections.
pub(crate) const MAX_CONNECTIONS: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Connections {
    listener: TcpListener,
    recent: VecDeque<AbortHandle>,
}

impl Connections {
    pub fn new(listener: TcpListener) -> Self {
        Self {
            listener,
            recent: VecDeque::with_capacity(MAX_CONNECTIONS),
        }
    }

    /// Waits for a connection, and aborts the oldest connection if necessary. Serve the stream in an
    /// [`Abortable`](futures::future::Abortable) with the returned registration. Is cancel safe.
    pub async fn accept(&mut self) -> (TcpStream, AbortRegistration) {
        let stream = loop {
            match self.listener.accept().await {
                Ok((stream, _)) => break stream,
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        };
        if self.recent.len() == MAX_CONNECTIONS
            && let Some(oldest) = self.recent.pop_front()
        {
            oldest.abort();
        }

        let (handle, registration) = AbortHandle::new_pair();
        self.recent.push_back(handle);
        (stream, registration)
    }
}
