//! The real clients against a mock on loopback, which is also every service that gives out credentials.

use std::sync::Arc;

use busbar_env::{BucketError, Buckets as _};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::SystemBuckets;

type Variables<'a> = &'a [(&'a str, &'a str)];

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "dummy-id"), ("AWS_SECRET_ACCESS_KEY", "dummy-secret")];
const ACCOUNT: (&str, &str) = ("AZURE_STORAGE_ACCOUNT_NAME", "account");

struct Mock {
    url: String,
    /// The head of each request, in lower case.
    requests: Arc<Mutex<Vec<String>>>,
    files: tempfile::TempDir,
}

impl Mock {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let log = requests.clone();
        tokio::spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                serve(connection, &log).await;
            }
        });
        Self { url, requests, files: tempfile::tempdir().unwrap() }
    }

    fn file(&self, name: &str, content: &str) -> String {
        let path = self.files.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    /// The settings with these variables. No fallback of a client leads anywhere but to the mock.
    fn buckets(&self, variables: &[(&str, &str)]) -> SystemBuckets {
        let identity_url = format!("{}/identity", self.url);
        let fallbacks = [
            ("AWS_METADATA_ENDPOINT", self.url.as_str()),
            ("AWS_ENDPOINT_URL_STS", self.url.as_str()),
            ("AZURE_AUTHORITY_HOST", self.url.as_str()),
            ("IDENTITY_ENDPOINT", identity_url.as_str()),
        ];
        let variables = fallbacks.iter().chain(variables).map(|&(name, value)| (name.to_owned(), value.to_owned()));
        SystemBuckets { endpoint: Some(self.url.clone()), variables: variables.collect(), ..SystemBuckets::default() }
    }

    async fn put(&self, url: &str, variables: &[(&str, &str)]) -> Result<(), BucketError> {
        self.buckets(variables).open(url)?.put("object", vec!["content".into()]).await
    }

    fn last_request(&self) -> String {
        self.requests.lock().last().cloned().unwrap()
    }
}

async fn serve(connection: TcpStream, log: &Mutex<Vec<String>>) {
    let mut connection = BufReader::new(connection);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if connection.read_line(&mut head).await.unwrap() == 0 {
            return;
        }
    }
    let head = head.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut content = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    connection.read_exact(&mut content).await.unwrap();

    let (status, body) = respond(&head);
    log.lock().push(head);
    let length = body.len();
    let response =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\netag: \"0\"\r\ncontent-length: {length}\r\n\r\n{body}");
    connection.write_all(response.as_bytes()).await.unwrap();
}

fn respond(head: &str) -> (&'static str, String) {
    let role = |id: &str| {
        format!(r#"{{"AccessKeyId":"{id}","SecretAccessKey":"s","Token":"t","Expiration":"2100-01-01T00:00:00Z"}}"#)
    };
    let body = match head.split([' ', '?']).nth(1).unwrap() {
        "/latest/api/token" => "session".to_owned(),
        "/latest/meta-data/iam/security-credentials/" => "role".to_owned(),
        "/latest/meta-data/iam/security-credentials/role" => role("instance-id"),
        "/container" if head.contains("authorization: dummy-token") => role("container-id"),
        "/container" => return ("403 Forbidden", String::new()),
        "/identity" => r#"{"access_token":"managed","expires_on":"4102444800"}"#.to_owned(),
        path if path.starts_with("/plain") && head.contains("\nx-amz-checksum") => {
            let error = "<Error><Code>InvalidArgument</Code><Message>Unsupported checksum header</Message></Error>";
            return ("400 Bad Request", error.to_owned());
        }
        _ => String::new(),
    };
    ("200 OK", body)
}

#[tokio::test]
async fn a_service_without_checksums_names_the_setting_and_then_takes_uploads_and_deletions() {
    let mock = Mock::start().await;
    let refused = mock.put("s3://plain", &KEYS).await.unwrap_err();
    assert!(refused.to_string().contains("AWS_CHECKSUM_ALGORITHM=none"), "{refused}");

    let variables = [KEYS[0], KEYS[1], ("AWS_CHECKSUM_ALGORITHM", "none")];
    mock.put("s3://plain", &variables).await.unwrap();
    let bucket = mock.buckets(&variables).open("s3://plain").unwrap();
    bucket.delete(vec!["object".to_owned()]).await.unwrap();
    assert!(mock.last_request().starts_with("delete /plain/object "), "{}", mock.last_request());
}

#[tokio::test]
async fn each_kind_of_credentials_signs_the_request() {
    let mock = Mock::start().await;
    let container_url = format!("{}/container", mock.url);
    let token = mock.file("token", "dummy-token");
    let container = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", container_url.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.as_str()),
    ];
    let cases: [(&str, Variables<'_>, &str); 5] = [
        ("s3://b", &KEYS, "credential=dummy-id/"),
        ("s3://b", &container, "credential=container-id/"),
        ("s3://b", &[], "credential=instance-id/"),
        ("az://b", &[ACCOUNT, ("AZURE_STORAGE_ACCOUNT_KEY", "ZHVtbXk=")], "authorization: sharedkey account:"),
        ("az://b", &[ACCOUNT], "authorization: bearer managed"),
    ];

    for (url, variables, expected) in cases {
        mock.put(url, variables).await.unwrap();
        assert!(mock.last_request().contains(expected), "{expected}: {}", mock.last_request());
    }
}

#[tokio::test]
async fn credentials_that_do_not_work_are_named_and_not_replaced_by_the_instances_role() {
    let mock = Mock::start().await;
    let container_url = format!("{}/container", mock.url);
    let container = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", container_url.as_str());
    let wrong_token = mock.file("token", "wrong");
    let absent = mock.files.path().join("absent").display().to_string();
    let web_token = ("AWS_WEB_IDENTITY_TOKEN_FILE", absent.as_str());
    let cases: [(&str, Variables<'_>, &str); 5] = [
        ("s3://b", &[container], "set AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        (
            "s3://b",
            &[container, ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", wrong_token.as_str())],
            "FULL_URI (HTTP 403)",
        ),
        ("s3://b", &[web_token], "without AWS_ROLE_ARN"),
        ("s3://b", &[web_token, ("AWS_ROLE_ARN", "role")], "AWS_ROLE_ARN (the token file can't be read)"),
        ("az://b", &[], "set AZURE_STORAGE_ACCOUNT_NAME"),
    ];

    for (url, variables, expected) in cases {
        let error = mock.put(url, variables).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{expected}: {error}");
    }
    let requests = mock.requests.lock().clone();
    assert!(requests.iter().all(|head| head.starts_with("get /container ")), "{requests:?}");
}

/// Opening a bucket sends no request.
#[tokio::test]
async fn an_unusable_file_of_googles_credentials_is_explained_without_its_content() {
    let mock = Mock::start().await;
    for (path, expected) in [
        (mock.file("federation", r#"{"type":"external_account"}"#), "type external_account are not supported"),
        (mock.file("other", r#"{"type":"CONTENT"}"#), "incomplete or invalid"),
        (mock.files.path().join("absent").display().to_string(), "can't be read (entity not found)"),
    ] {
        let opened = mock.buckets(&[("GOOGLE_APPLICATION_CREDENTIALS", path.as_str())]).open("gs://b");
        let error = opened.map(drop).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
        assert!(!error.contains("CONTENT"), "{error}");
    }
}
