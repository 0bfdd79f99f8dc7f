//! A name server outside the cluster, which runs in the lab's probe.

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use integration::Lab;

/// The longest time for which the server keeps running after the drop.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const HEADER_LENGTH: usize = 12;
/// The only question that the client pods send.
const CLIENT_QUESTION: &[u8] =
    b"\x0akubernetes\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";
/// The A record 10.43.0.1 for the name in the question, with a TTL of 0.
const CLIENT_ANSWER: &[u8] = &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 10, 43, 0, 1];
/// The flags and record counts of a response with one answer.
const FOUND: &[u8] = &[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
/// The flags and record counts of a response for an unknown name.
const NXDOMAIN: &[u8] = &[0x81, 0x83, 0, 1, 0, 0, 0, 0, 0, 0];

/// Responds to DNS queries over UDP until the value is dropped.
#[derive(Debug)]
pub struct NameServer {
    _socket: Arc<UdpSocket>,
}

impl NameServer {
    /// Starts the server, and configures every host to use the server. Call this function before
    /// k3s starts, because k3s selects its `resolv.conf` at startup.
    pub fn start(lab: &Lab) -> Result<Self> {
        let probe = lab.probe().clone();
        let address = probe.ipv4();
        // A socket stays in the network namespace of the thread that created the socket.
        let binding = std::thread::spawn(move || -> Result<UdpSocket> {
            probe.enter_network()?;
            Ok(UdpSocket::bind((address, 53))?)
        });
        let socket = binding
            .join()
            .map_err(|_| anyhow!("the name server panicked"))??;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;

        let socket = Arc::new(socket);
        let weak = Arc::downgrade(&socket);
        std::thread::spawn(move || {
            while let Some(socket) = weak.upgrade() {
                // A timeout and an unreachable client are both expected.
                let _ = serve_query(&socket);
            }
        });

        for host in lab.hosts() {
            host.write("/etc/resolv.conf", 0o644, format!("nameserver {address}\n"))?;
        }
        Ok(Self { _socket: socket })
    }
}

fn serve_query(socket: &UdpSocket) -> std::io::Result<()> {
    let mut buffer = [0; 512];
    let (length, client) = socket.recv_from(&mut buffer)?;
    if let Some(response) = buffer.get(..length).and_then(response_to) {
        socket.send_to(&response, client)?;
    }
    Ok(())
}

/// Returns `None` if the query is truncated.
fn response_to(query: &[u8]) -> Option<Vec<u8>> {
    let (id, body) = (query.get(..2)?, query.get(HEADER_LENGTH..)?);
    // The name ends with a zero byte. The type and the class have two bytes each.
    let name_length = body.iter().position(|byte| *byte == 0)? + 1;
    let question = body.get(..name_length + 4)?;

    if question == CLIENT_QUESTION {
        Some([id, FOUND, question, CLIENT_ANSWER].concat())
    } else {
        Some([id, NXDOMAIN, question].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_question_of_the_clients_has_an_answer() {
        let header: &[u8] = &[0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        let respond = |question: &[u8]| response_to(&[header, question].concat());

        assert!(respond(CLIENT_QUESTION).unwrap().ends_with(CLIENT_ANSWER));
        assert_eq!(respond(&[0, 0, 2, 0, 1]).unwrap()[..4], [0, 7, 0x81, 0x83]);
        assert_eq!(respond(&[0, 0]), None);
    }
}
