//! The injected HTTP client, with which a node downloads a document. Deadlines are up to the callers.
//!
//! Invariants: no redirect is followed, no proxy is taken from the environment, and no error quotes a URL, which may
//! hold a secret.

use std::{error::Error, iter};

use busbar_proto::tls;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use reqwest::{Client, redirect::Policy};
use rustls::{ClientConfig, RootCertStore};

/// Why a download has failed.
pub type FetchError = Box<dyn Error + Send + Sync>;

/// A server's response.
#[derive(Debug)]
pub struct Response {
    /// The status.
    pub status: StatusCode,
    /// The body, or why it can't be read. Only that of a 200 is read; others are empty.
    pub body: Result<Bytes, String>,
}

/// A `GET` request.
#[derive(Clone)]
pub struct Request {
    /// An `http` or `https` URL.
    pub url: String,
    /// The headers, other than `host`.
    pub headers: HeaderMap,
    /// The largest body that is read.
    pub body_bytes_max: usize,
    /// The CAs that an `https` URL is checked against.
    pub roots: RootCertStore,
    /// The forward proxy that tunnels an `https` request, and its `proxy-authorization`.
    pub proxy: Option<(Uri, Option<HeaderValue>)>,
}

/// An HTTP client.
pub trait Fetcher: Send + Sync {
    /// Returns the response, whatever its status. Cancel safe.
    fn get(&self, request: Request) -> BoxFuture<'static, Result<Response, FetchError>>;
}

/// Reaches no server.
pub struct NoFetcher;

impl Fetcher for NoFetcher {
    fn get(&self, _request: Request) -> BoxFuture<'static, Result<Response, FetchError>> {
        Box::pin(async { Err("this node has no HTTP client".into()) })
    }
}

/// HTTP/1.1 on the real network, with a new connection for each request.
pub struct SystemFetcher;

impl Fetcher for SystemFetcher {
    fn get(&self, request: Request) -> BoxFuture<'static, Result<Response, FetchError>> {
        Box::pin(async { send(request).await.map_err(describe) })
    }
}

async fn send(Request { url, headers, body_bytes_max, roots, proxy }: Request) -> reqwest::Result<Response> {
    let config = ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has cipher suites for each version");
    let config = config.with_root_certificates(roots).with_no_client_auth();

    let mut client = Client::builder().tls_backend_preconfigured(config).redirect(Policy::none()).no_proxy();
    if let Some((address, authorization)) = proxy {
        let proxy = reqwest::Proxy::https(address.to_string())?;
        client = client.proxy(authorization.into_iter().fold(proxy, reqwest::Proxy::custom_http_auth));
    }
    let response = client.build()?.get(url).headers(headers).send().await?;

    let status = response.status();
    if status != StatusCode::OK {
        return Ok(Response { status, body: Ok(Bytes::new()) });
    }
    let body = Limited::new(reqwest::Body::from(response), body_bytes_max).collect().await;
    Ok(Response { status, body: body.map(|body| body.to_bytes()).map_err(|error| error.to_string()) })
}

/// The innermost cause. The errors around it only name reqwest's layers.
fn describe(error: reqwest::Error) -> FetchError {
    let error = error.without_url();
    let cause = iter::successors(error.source(), |&cause| cause.source()).last();
    cause.unwrap_or(&error).to_string().into()
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_redirect_is_returned_a_body_limited_and_the_url_hidden() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/keys?sig=secret", listener.local_addr().unwrap());
        let request =
            Request { url, headers: HeaderMap::new(), body_bytes_max: 2, roots: RootCertStore::empty(), proxy: None };
        let respond = async |response: &str| {
            let (mut socket, _) = listener.accept().await.unwrap();
            assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
            socket.write_all(response.as_bytes()).await.unwrap();
        };

        let redirect = respond("HTTP/1.1 302 Found\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n");
        let (response, ()) = tokio::join!(SystemFetcher.get(request.clone()), redirect);
        assert_eq!(response.unwrap().status, 302);

        let too_long = respond("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc");
        let (response, ()) = tokio::join!(SystemFetcher.get(request.clone()), too_long);
        assert_eq!(response.unwrap().body.unwrap_err(), "length limit exceeded");

        let (response, ()) = tokio::join!(SystemFetcher.get(request), respond(""));
        assert_eq!(response.unwrap_err().to_string(), "connection closed before message completed");
    }
}
