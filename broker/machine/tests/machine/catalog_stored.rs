//! The stored bytes of every catalog command, of its outcome, and of a snapshot with every kind of state.

use busbar_machine::catalog::{Catalog, Command};

use crate::golden;

#[test]
fn stored_bytes_do_not_change() {
    replay("catalog_stored.txt");
    replay("catalog_healing.txt");
    replay("catalog_bucket.txt");
}

fn replay(file: &str) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let mut catalog = Catalog::new();
    golden::replay(file, |line| {
        if line == "snapshot" {
            return text(&catalog.encode());
        }
        let stored = format!(r#"{{"version":1,"body":{line}}}"#);
        let command = Command::decode(stored.as_bytes()).unwrap();
        assert_eq!(text(&command.encode()), stored);
        let outcome = catalog.apply(command);
        let snapshot = catalog.encode();
        assert_eq!(Catalog::decode(&snapshot).as_ref(), Ok(&catalog));
        format!("v{} {:08x} {}", catalog.version(), crc32c::crc32c(&snapshot), text(&outcome.encode()))
    });
}
