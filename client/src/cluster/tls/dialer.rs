//! Connects with TLS.
//!
//! In TLS 1.3 a client finishes its handshake before the server has verified its certificate. A rejection would then
//! look like a connection that broke during a call. So a client with a certificate sends HTTP/2's preface itself, and
//! waits for the first response.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use busbar_proto::address;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{TlsError, options::Configs};
use crate::{
    cluster::address::DEFAULT_PORT,
    runtime::env::{Connection, Dialer, Dialing},
};

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The size of a read. rustls alone would make a system call for every 4 KiB.
const READ_BYTES: usize = 64 << 10;
/// The most encrypted bytes that wait for the socket, and so the size of a write.
const WRITE_BYTES: usize = 512 << 10;

#[derive(Clone)]
pub(super) struct TlsDialer {
    /// `None` for TCP.
    inner: Option<Arc<dyn Dialer>>,
    configs: Arc<Configs>,
}

impl TlsDialer {
    pub(super) fn new(inner: Option<Arc<dyn Dialer>>, configs: Configs) -> Self {
        Self { inner, configs: Arc::new(configs) }
    }

    async fn connect(self, address: String) -> io::Result<Box<dyn Connection>> {
        let name = server_name(&address).map_err(io::Error::other)?;
        let plain: Box<dyn Connection> = match &self.inner {
            Some(inner) => inner.dial(&address).await?,
            None => {
                let stream = TcpStream::connect(&address).await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
        };

        let config = self.configs.current().await;
        let has_certificate = config.client_auth_cert_resolver.has_certs();
        let handshake = TlsConnector::from(config).connect(name, BufReader::with_capacity(READ_BYTES, plain));
        let mut stream = handshake.await.map_err(explain_closed)?;
        stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES));
        if !has_certificate {
            return Ok(Box::new(stream));
        }

        let sent = stream.write_all(HTTP2_PREFACE).await.and(stream.flush().await);

        // After a rejection the write may fail, but only the read has the reason.
        stream.fill_buf().await?;
        sent?;
        Ok(Box::new(PrefaceSent { stream, skip: HTTP2_PREFACE.len() }))
    }
}

impl Dialer for TlsDialer {
    fn dial(&self, address: &str) -> Dialing {
        Box::pin(self.clone().connect(address.to_owned()))
    }
}

fn server_name(address: &str) -> Result<ServerName<'static>, TlsError> {
    let host = address::parse_lenient(address, DEFAULT_PORT).map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    name.map_err(|_| TlsError::invalid_options(format!("{host:?} is not a host name that a certificate can have")))
}

/// A port without TLS may close the connection without a response, but so does a broker that is stopping or full.
fn explain_closed(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
            io::Error::other("the connection was closed during the TLS handshake, perhaps as the port does not use TLS")
        }
        _ => error,
    }
}

/// A connection whose preface has been sent. It discards the copy that HTTP/2 writes.
struct PrefaceSent {
    stream: TlsStream<BufReader<Box<dyn Connection>>>,
    skip: usize,
}

impl AsyncRead for PrefaceSent {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PrefaceSent {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.skip == 0 {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        }
        let skipped = self.skip.min(slices.iter().map(|slice| slice.len()).sum());
        self.skip -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
