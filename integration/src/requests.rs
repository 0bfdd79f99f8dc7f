//! A client that sends HTTP requests to an application and records which requests failed.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use crate::Probe;
use crate::clock::now;
use crate::outage::Get;

/// The time between the starts of two requests.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for connecting and for reading. Linux repeats a lost SYN after 1 s, so a request
/// survives one lost packet.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Sends `GET /` to `address` over a new connection from the calling thread's network.
///
/// # Errors
/// Fails unless the response has status 200 and arrives within the timeout.
fn get(address: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.split(' ').nth(1) == Some("200"), "{response}");
    Ok(())
}

/// Runs `work` while sending a request from the probe to `address` every [`INTERVAL`]. A slow
/// request does not delay the next request. Returns the result of `work` and all requests.
///
/// # Errors
/// Fails if `work` fails or if the probe's network cannot be entered.
pub fn during<T>(
    probe: &Probe,
    address: SocketAddr,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Vec<Get>)> {
    std::thread::scope(|scope| {
        // Dropping `running` stops the client, even if `work` panics.
        let (running, stopped) = mpsc::channel::<()>();
        let client = scope.spawn(move || -> Result<Vec<Get>> {
            // New threads inherit the network namespace.
            probe.enter_network()?;
            let (sender, results) = mpsc::channel();
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let sender = sender.clone();
                scope.spawn(move || {
                    let asked = now();
                    let answered = get(address).is_ok();
                    sender.send(Get { asked, answered })
                });
            }
            drop(sender);
            Ok(results.into_iter().collect())
        });
        let result = work();
        drop(running);
        let requests = client
            .join()
            .map_err(|_| anyhow!("the HTTP client panicked"))??;
        Ok((result?, requests))
    })
}
