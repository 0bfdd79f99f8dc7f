//! The sockets with which two hosts test a port. A password distinguishes the temporary listener
//! from any other service.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use config::PortProtocol;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

/// The time after which an unanswered datagram is sent again.
const UDP_RETRY_DELAY: Duration = Duration::from_millis(800);

/// A future that serves a port. Dropping the future closes the port.
pub type PortServer = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Binds a listener. A TCP listener sends the password to each client. A UDP listener echoes each
/// datagram that equals the password.
pub(crate) async fn serve(
    protocol: PortProtocol,
    address: SocketAddr,
    password: &str,
) -> io::Result<PortServer> {
    Ok(match protocol {
        PortProtocol::Tcp => Box::pin(serve_tcp(
            TcpListener::bind(address).await?,
            password.into(),
        )),
        PortProtocol::Udp => Box::pin(serve_udp(UdpSocket::bind(address).await?, password.into())),
    })
}

async fn serve_tcp(listener: TcpListener, password: Vec<u8>) {
    loop {
        match listener.accept().await {
            // The write does not block, because the password fits into the socket buffer.
            Ok((mut stream, _)) => drop(stream.write_all(&password).await),
            // The process is out of file descriptors. Wait until other connections are closed.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn serve_udp(socket: UdpSocket, password: Vec<u8>) {
    let mut buffer = [0; 128];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((n, from)) if buffer[..n] == password => drop(socket.send_to(&password, from).await),
            Ok(_) => {}
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

pub(crate) async fn request_tcp(address: SocketAddr, password: &[u8]) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let mut received = vec![0; password.len()];
    Ok(stream.read_exact(&mut received).await.is_ok() && received == password)
}

pub(crate) async fn request_udp(address: SocketAddr, password: &[u8]) -> io::Result<bool> {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;

    let mut buffer = [0; 128];
    loop {
        socket.send(password).await?;
        if let Ok(length) = tokio::time::timeout(UDP_RETRY_DELAY, socket.recv(&mut buffer)).await {
            return Ok(&buffer[..length?] == password);
        }
    }
}
