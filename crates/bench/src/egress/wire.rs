//! Servers and clients for the proxy benchmark. They use blocking sockets to keep their own CPU cost low.
//!
//! A tunnel starts with a real ClientHello, and the server replies with one byte. After one more byte from the client,
//! the server streams data forever. Nothing is encrypted: a relay cannot notice, and it saves CPU.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};

/// The servers' address inside the namespace.
pub(super) const HOST: &str = "10.77.0.1";
/// The run fails if a proxy does not respond within this time.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
const BODY: usize = 1024;
const MIB: usize = 1 << 20;

type Socket = BufReader<TcpStream>;

/// Starts both servers for the rest of the process, and returns the ClientHello that opens a tunnel.
pub(super) fn start_servers() -> Result<Vec<u8>> {
    let config = rustls::ClientConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let mut hello = Vec::new();
    rustls::ClientConnection::new(Arc::new(config), HOST.try_into()?)?.write_tls(&mut hello)?;
    let length = hello.len();
    listen(80, |mut socket| {
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {BODY}\r\n\r\n{}",
            "x".repeat(BODY)
        );
        loop {
            let request = head(&mut socket)?;
            socket.get_mut().write_all(response.as_bytes())?;
            if request.contains("Connection: close") {
                return Ok(());
            }
        }
    })?;
    listen(443, move |mut socket| {
        socket.read_exact(&mut vec![0; length])?;
        socket.get_mut().write_all(&[1])?;
        socket.read_exact(&mut [0])?;
        let chunk = vec![1; MIB];
        loop {
            socket.get_mut().write_all(&chunk)?;
        }
    })?;
    Ok(hello)
}

fn listen(port: u16, serve: impl Fn(Socket) -> io::Result<()> + Copy + Send + 'static) -> Result<()> {
    let listener = TcpListener::bind((HOST, port))?;
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            std::thread::spawn(move || {
                socket
                    .set_nodelay(true)
                    .and_then(|()| serve(BufReader::new(socket)))
            });
        }
    });
    Ok(())
}

fn head(socket: &mut Socket) -> io::Result<String> {
    let mut text = String::new();
    while !text.ends_with("\r\n\r\n") {
        if socket.read_line(&mut text)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(text)
}

fn ask(socket: &mut Socket, line: &str) -> Result<String> {
    socket
        .get_mut()
        .write_all(format!("{line} HTTP/1.1\r\nHost: {HOST}\r\n\r\n").as_bytes())?;
    let head = head(socket)?;
    ensure!(head.get(9..12) == Some("200"), "{line} was answered with {head}");
    Ok(head)
}

pub(super) struct Client<'a> {
    proxy_port: Option<u16>,
    hello: &'a [u8],
    kept: Option<Socket>,
    buffer: Vec<u8>,
}

impl Client<'_> {
    pub(super) fn new(proxy_port: Option<u16>, hello: &[u8]) -> Client<'_> {
        Client {
            proxy_port,
            hello,
            kept: None,
            buffer: Vec::new(),
        }
    }

    fn connect(&self, port: u16) -> Result<Socket> {
        let socket = TcpStream::connect(self.proxy_port.map_or((HOST, port), |port| ("127.0.0.1", port)))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        Ok(BufReader::new(socket))
    }

    pub(super) fn get(&mut self, keep: bool) -> Result<()> {
        let mut socket = self.kept.take().map_or_else(|| self.connect(80), Ok)?;
        let head = ask(&mut socket, &format!("GET http://{HOST}/"))?;
        socket.read_exact(&mut [0; BODY])?;
        // tinyproxy (recognised by its Via header) closes the connection after each response, without notice.
        self.kept = (keep && !head.contains("tinyproxy")).then_some(socket);
        Ok(())
    }

    pub(super) fn tunnel(&self) -> Result<Socket> {
        let mut socket = self.connect(443)?;
        if self.proxy_port.is_some() {
            ask(&mut socket, &format!("CONNECT {HOST}:443"))?;
        }
        socket.get_mut().write_all(self.hello)?;
        let mut answer = [0];
        socket.read_exact(&mut answer)?;
        ensure!(answer == [1], "the ClientHello was refused");
        Ok(socket)
    }

    pub(super) fn download_mib(&mut self) -> Result<()> {
        let socket = match self.kept.take() {
            Some(socket) => socket,
            None => {
                let mut socket = self.tunnel()?;
                socket.get_mut().write_all(&[1])?;
                self.buffer = vec![0; MIB];
                socket
            }
        };
        Ok(self.kept.insert(socket).read_exact(&mut self.buffer)?)
    }
}
