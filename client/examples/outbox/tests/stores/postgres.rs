//! A PostgreSQL server of one test: its own cluster in a temporary directory, on a free loopback port. Under root it
//! runs as `nobody`, because PostgreSQL refuses to run as root.

use std::{
    fs::{self, File},
    net::TcpListener,
    os::unix::{fs::chown, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

use crate::in_real_time;

/// The user and group `nobody`.
const NOBODY: u32 = 65_534;
/// Below the ephemeral ports and those of the scenarios, so that nothing takes the port during a restart.
const PORTS: std::ops::Range<u16> = 10_000..15_000;

pub(crate) struct Postgres {
    programs: PathBuf,
    dir: TempDir,
    port: u16,
    server: Option<Child>,
}

impl Postgres {
    /// Creates a cluster and starts it.
    pub(crate) async fn create() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let programs = find_programs(dir.path());
        if geteuid().is_root() {
            chown(dir.path(), Some(NOBODY), Some(NOBODY)).expect("root may give it away");
        }
        let mut ports = std::iter::repeat_with(|| rand::random_range(PORTS));
        let port = ports.find(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok()).expect("a free port");
        let mut postgres = Self { programs, dir, port, server: None };
        postgres.run("initdb", &["--pgdata=data", "--username=shop", "--auth=trust", "--no-sync", "--no-locale"]).await;
        postgres.start().await;
        postgres
    }

    /// The connection string.
    pub(crate) fn address(&self) -> String {
        format!("host=127.0.0.1 port={} user=shop dbname=postgres", self.port)
    }

    pub(crate) async fn start(&mut self) {
        let log = self.dir.path().join("log");
        let mut command = self.command("postgres");
        command.args(["-D", "data", "-h", "127.0.0.1", "-p", &self.port.to_string(), "-k", "", "-c", "fsync=off"]);
        command.stderr(File::create(&log).expect("a log file"));
        let server = self.server.insert(command.spawn().expect("postgres starts"));
        let read_log = || fs::read_to_string(&log).expect("the log");
        let ready = async {
            while !read_log().contains("ready to accept connections") {
                assert!(server.try_wait().expect("its status").is_none(), "postgres exited: {}", read_log());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        in_real_time("postgres is ready", ready).await;
    }

    /// Stops the server without a checkpoint, as a crash does, and breaks its connections.
    pub(crate) fn crash(&mut self) {
        if let Some(mut server) = self.server.take()
            && matches!(server.try_wait(), Ok(None))
        {
            kill_process(Pid::from_child(&server), Signal::QUIT).expect("it is our child");
            server.wait().expect("it exits");
        }
    }

    pub(crate) async fn back_up(&self) {
        self.run("pg_dump", &["--clean", "--file=backup.sql", &self.address()]).await;
    }

    pub(crate) async fn restore(&self) {
        self.run("psql", &["--no-psqlrc", "--set=ON_ERROR_STOP=1", "--file=backup.sql", &self.address()]).await;
    }

    /// Does not block the runtime: the program may wait for a lock that a dropped transaction has yet to release.
    async fn run(&self, program: &str, arguments: &[&str]) {
        let mut command = self.command(program);
        command.args(arguments);
        let output = tokio::task::spawn_blocking(move || command.output()).await.expect("no panic").expect("it starts");
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.dir.path()).env_clear().stdin(Stdio::null());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

/// The directory of PostgreSQL's programs. It is a copy in `scratch` if `nobody` may be unable to reach them.
fn find_programs(scratch: &Path) -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../.ci/postgres");
    let output = Command::new(script).arg(scratch).output().expect("the script starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    PathBuf::from(String::from_utf8_lossy(&output.stdout).trim_end())
}
