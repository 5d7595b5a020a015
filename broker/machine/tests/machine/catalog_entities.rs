//! The client quotas and the configs of groups and brokers in the catalog: retries, the limit and the stored format.

use busbar_machine::catalog::{Catalog, Command, Entity, EntityChange, Outcome};
use busbar_proto::Reason;

fn set(entity: &Entity, number: u64, name: &str, value: Option<u64>) -> Command {
    Command::ConfigureEntity(EntityChange {
        entity: entity.clone(),
        number,
        texts: [].into(),
        values: [(name.to_owned(), value)].into(),
    })
}

#[test]
fn a_late_copy_undoes_nothing_and_the_total_is_bounded() {
    let mut catalog = Catalog::new();
    let group = Entity::Group("g".repeat(600_000));
    for (number, name, value) in [(1, "a", 1), (2, "b", 2), (3, "a", 3), (1, "a", 1)] {
        assert_eq!(catalog.apply(set(&group, number, name, Some(value))), Outcome::EntityConfigured);
    }
    assert_eq!(["a", "b"].map(|name| catalog.entity_configs().get(&group, name)), [Some(3), Some(2)]);
    let other = set(&Entity::Group("h".repeat(600_000)), 4, "a", Some(1));
    for (number, name) in [(5, "a"), (6, "b")] {
        assert_eq!(catalog.apply(other.clone()).into_result().unwrap_err().reason, Reason::LimitReached);
        let _ = catalog.apply(set(&group, number, name, None));
    }
    assert_eq!((catalog.apply(other), catalog.entity_configs().iter().count()), (Outcome::EntityConfigured, 1));
}

#[test]
fn the_stored_format_does_not_change() {
    let entities = [r#"{"clients":{"user":"","client_id":null}}"#, r#"{"group":"g"}"#, r#"{"broker":"1"}"#];
    let mut catalog = Catalog::new();
    for (number, entity) in entities.into_iter().enumerate() {
        let change = format!(r#"{{"entity":{entity},"number":{number},"values":{{"a":7,"b":null}}}}"#);
        let json = format!(r#"{{"version":1,"body":{{"configure_entity":{change}}}}}"#);
        let command = Command::decode(json.as_bytes()).unwrap();
        assert_eq!(command.encode(), json);
        let _ = catalog.apply(command);
    }
    let [clients, group, broker] = entities.map(|entity| format!(r#"[{entity},{{"a":7}}]"#));
    let stored = format!(r#""entity_configs":{{"entities":[{group},{broker},{clients}],"recent_commands":[2,1,0]}}"#);
    assert!(String::from_utf8_lossy(&catalog.encode()).contains(&stored));
    assert_eq!(Catalog::decode(&catalog.encode()).unwrap(), catalog);
}
