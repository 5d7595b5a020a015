//! Tests of the users in the catalog: retries, late commands, limits and the stored format.

use busbar_machine::catalog::{
    AclCommand, Catalog, Command, Effect, FeatureLevel, OctetString, Octets, Outcome, Password, Permission, Right,
    ScramHash, ScramKeys, Subject, TokenVerifiers, USERS_MAX, UserChange, UserCommand,
};
use busbar_proto::{ErrorCode, Reason, Refusal};

use crate::{catalog_acls::claim, restores::cluster_at_level};

pub(crate) fn token(number: u8) -> Box<TokenVerifiers> {
    Box::new(TokenVerifiers {
        salt: Octets([number; 16]),
        bearer: Octets([number + 1; 32]),
        iterations: 4096,
        scram_sha_256: ScramKeys { stored_key: Octets([3; 32]), server_key: Octets([4; 32]) },
        scram_sha_512: ScramKeys { stored_key: Octets([5; 64]), server_key: Octets([6; 64]) },
    })
}

/// The command of a proposer that has seen all of `catalog`.
fn command(catalog: &Catalog, name: &str, change: UserChange) -> Command {
    let seen = catalog.users().revision();
    Command::ChangeUser(UserCommand { name: name.to_owned(), seen, now_ms: 1_000 + seen as i64, change })
}

fn run(catalog: &mut Catalog, name: &str, change: UserChange) -> Result<Outcome, Refusal> {
    catalog.apply(command(catalog, name, change)).into_result()
}

#[test]
fn a_retry_or_a_late_copy_of_any_command_changes_nothing() {
    let mut catalog = Catalog::new();
    let mut history = Vec::new();
    for (change, salt) in [
        (UserChange::Create(token(1)), Some(1)),
        (UserChange::Rotate(token(2)), Some(2)),
        (UserChange::Rotate(token(3)), Some(3)),
        (UserChange::Delete, None),
        (UserChange::Create(token(4)), Some(4)),
    ] {
        let command = command(&catalog, "shop", change);
        let outcome = catalog.apply(command.clone()).into_result().unwrap();
        assert_eq!(catalog.users().get("shop").map(|user| user.token.as_ref().unwrap().salt.0[0]), salt);
        let before = catalog.clone();
        assert_eq!(catalog.apply(command.clone()), outcome, "a retry succeeds");
        history.push(command);
        for late in &history {
            let _ = catalog.apply(late.clone());
            assert_eq!(catalog, before, "{late:?}");
        }
        assert_eq!(Catalog::decode(&catalog.encode()).unwrap(), catalog);
    }
}

#[test]
fn changes_of_different_users_do_not_conflict() {
    let mut catalog = Catalog::new();
    for change in [UserChange::Create(token(1)), UserChange::Rotate(token(2)), UserChange::Delete] {
        for command in ["a", "b"].map(|name| command(&catalog, name, change.clone())) {
            let _ = catalog.apply(command).into_result().unwrap();
        }
    }
    assert_eq!(catalog.users().revision(), 6);
}

#[test]
fn a_deleted_user_leaves_no_rights_of_its_own() {
    let mut catalog = Catalog::new();
    let _ = run(&mut catalog, "shop", UserChange::Create(token(1))).unwrap();
    for (effect, principal) in
        [(Effect::Allow, "shop"), (Effect::Deny, "shop"), (Effect::Allow, "shop*"), (Effect::Allow, "shop2")]
    {
        let permissions = vec![Permission { right: Right::Monitor, name: None }];
        let add = AclCommand::Add { effect, subject: Subject::Principal(principal.parse().unwrap()), permissions };
        let _ = catalog.apply(Command::Acl(add)).into_result().unwrap();
    }
    assert_eq!(run(&mut catalog, "shop2", UserChange::Delete), Ok(Outcome::UserChanged { rules_removed: 0 }));
    assert_eq!(run(&mut catalog, "shop", UserChange::Delete), Ok(Outcome::UserChanged { rules_removed: 1 }));
    let left: Vec<_> =
        catalog.acls().rules().into_iter().map(|rule| (rule.effect, rule.subject.name().as_str())).collect();
    assert_eq!(left, [(Effect::Deny, "shop"), (Effect::Allow, "shop*"), (Effect::Allow, "shop2")]);
}

#[test]
fn refusals_name_their_cause() {
    let mut catalog = Catalog::new();
    let _ = run(&mut catalog, "shop", UserChange::Create(token(1))).unwrap();
    let exists = run(&mut catalog, "shop", UserChange::Create(token(2))).unwrap_err();
    assert_eq!(exists.error_code(), Some(ErrorCode::AlreadyExists));
    let unknown = run(&mut catalog, "other", UserChange::Rotate(token(2))).unwrap_err();
    assert_eq!(unknown.error_code(), Some(ErrorCode::NotFound));
    for name in ["", "anonymous", "jwt:a", "a b", "a*", "-a", "größe", &"a".repeat(65)] {
        assert_eq!(run(&mut catalog, name, UserChange::Create(token(2))).unwrap_err().reason, Reason::InvalidName);
    }
}

#[test]
fn the_number_of_users_is_bounded() {
    let mut catalog = Catalog::new();
    for number in 0..USERS_MAX {
        let _ = run(&mut catalog, &format!("{number:064}"), UserChange::Create(token(1))).unwrap();
    }
    assert_eq!(run(&mut catalog, "more", UserChange::Create(token(1))).unwrap_err().reason, Reason::LimitReached);
    assert!(catalog.encode().len() < USERS_MAX * 700);
}

#[test]
fn the_stored_format_is_pinned() {
    const TOKEN: &str = concat!(
        r#"{"salt":"AQEBAQEBAQEBAQEBAQEBAQ==","bearer":"AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=","#,
        r#""iterations":4096,"scram_sha_256":{"stored_key":"AwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwM=","#,
        r#""server_key":"BAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQ="},"scram_sha_512":{"stored_key":"#,
        r#""BQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQ==","server_key":"#,
        r#""BgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBgYGBg=="}}"#,
    );
    let text = |bytes: bytes::Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let mut catalog = Catalog::new();
    assert!(!text(catalog.encode()).contains("users"), "older nodes refuse unknown fields");
    for (change, json) in [
        (UserChange::Create(token(1)), format!(r#"{{"create":{TOKEN}}}"#)),
        (UserChange::Rotate(token(1)), format!(r#"{{"rotate":{TOKEN}}}"#)),
        (UserChange::Delete, r#""delete""#.to_owned()),
    ] {
        let command = command(&catalog, "shop", change);
        let body = format!(r#"{{"change_user":{{"name":"shop","seen":0,"now_ms":1000,"change":{json}}}}}"#);
        assert_eq!(text(command.encode()), format!(r#"{{"version":1,"body":{body}}}"#));
        assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    }
    let _ = run(&mut catalog, "shop", UserChange::Create(token(1))).unwrap();
    let user = format!(r#"{{"created_at_ms":1000,"token_issued_at_ms":1000,"token":{TOKEN},"revision":1}}"#);
    let snapshot = text(catalog.encode());
    assert!(snapshot.contains(&format!(r#""users":{{"revision":1,"last_deletion":0,"by_name":{{"shop":{user}}}}}"#)));
    assert!(Catalog::decode(snapshot.replace("shop", "anonymous").as_bytes()).is_err());
    assert!(Catalog::decode(snapshot.replace("AQEBAQ==", "").as_bytes()).is_err());
}

fn set_password(number: u8) -> UserChange {
    let [salt, stored_key, server_key] = [1, 2, 3].map(|byte| OctetString(vec![byte; 3]));
    let password = Password { id: Octets([number; 16]), salt, iterations: 8192, stored_key, server_key };
    UserChange::SetPassword(ScramHash::Sha256, password.into())
}

#[test]
fn a_password_takes_the_place_of_the_token_in_its_mechanism_and_is_never_restored() {
    let mut catalog = Catalog::new();
    let mut earlier = Vec::new();
    let steps = [
        (set_password(1), Some([Some(1), None])),
        (set_password(2), Some([Some(2), None])),
        (UserChange::RemovePassword(ScramHash::Sha256), None),
        (set_password(3), Some([Some(3), None])),
        (UserChange::Rotate(token(3)), Some([Some(3), Some(4)])),
        (UserChange::RemovePassword(ScramHash::Sha256), Some([Some(4), Some(4)])),
        (set_password(5), Some([Some(5), Some(4)])),
        (UserChange::Delete, None),
    ];
    for (change, expected) in steps {
        earlier.push(command(&catalog, "shop", change));
        for command in earlier.iter().rev() {
            let _ = catalog.apply(command.clone());
            let hashes = [ScramHash::Sha256, ScramHash::Sha512];
            let ids = catalog
                .users()
                .get("shop")
                .map(|user| hashes.map(|it| Some(user.scram_passwords(it, 0).first()?.id.0[0])));
            assert_eq!(ids, expected, "{command:?}");
        }
        assert_eq!(Catalog::decode(&catalog.encode()).unwrap(), catalog);
    }
}

#[test]
fn the_stored_format_of_passwords_does_not_change() {
    const PASSWORD: &str =
        r#"{"id":"AQEBAQEBAQEBAQEBAQEBAQ==","salt":"AQEB","iterations":8192,"stored_key":"AgIC","server_key":"AwMD"}"#;
    let mut catalog = Catalog::new();
    for (change, json) in [
        (UserChange::RemovePassword(ScramHash::Sha512), r#"{"remove_password":"sha512"}"#.to_owned()),
        (set_password(1), format!(r#"{{"set_password":["sha256",{PASSWORD}]}}"#)),
    ] {
        let command = command(&catalog, "shop", change);
        assert!(String::from_utf8_lossy(&command.encode()).contains(&json), "{json}");
        let _ = catalog.apply(command);
    }
    let user = format!(r#""token_issued_at_ms":0,"passwords":{{"sha256":{PASSWORD}}},"revision":1"#);
    assert!(String::from_utf8_lossy(&catalog.encode()).contains(&user));
}

/// A rotation to the token with the id `[id; 16]`, and the salt of `token(1)`.
fn overlap(id: u8, overlap_ms: u64) -> UserChange {
    UserChange::RotateWithOverlap {
        token: Box::new(TokenVerifiers { bearer: Octets([id; 32]), ..*token(1) }),
        overlap_ms,
    }
}

fn valid_ids(catalog: &Catalog, now_ms: i64) -> Vec<u8> {
    catalog.users().get("shop").unwrap().credential_ids(now_ms).map(|id| id.0[0]).collect()
}

#[test]
fn each_replaced_token_lasts_for_its_overlap_or_until_a_plain_rotation() {
    let mut catalog = Catalog::new();
    let _ = run(&mut catalog, "shop", UserChange::Create(token(1))).unwrap();
    for change in [overlap(3, 100), overlap(4, 1), overlap(5, 200), overlap(6, 300)] {
        let command = command(&catalog, "shop", change);
        let outcome = catalog.apply(command.clone()).into_result().unwrap();
        assert_eq!(catalog.apply(command), outcome, "a retry succeeds");
    }
    assert_eq!(valid_ids(&catalog, 1_100), [6, 2, 4, 5]);
    assert_eq!(valid_ids(&catalog, 1_101), [6, 4, 5]);
    assert_eq!(valid_ids(&catalog, 2_000), [6]);
    assert_eq!(run(&mut catalog, "shop", overlap(7, 100)).unwrap_err().reason, Reason::LimitReached);

    let _ = run(&mut catalog, "shop", UserChange::Rotate(token(8))).unwrap();
    assert_eq!(valid_ids(&catalog, 0), [9]);

    let with_old_salt = run(&mut catalog, "shop", overlap(7, 100)).unwrap_err();
    assert_eq!(with_old_salt.error_code(), Some(ErrorCode::VersionConflict));
}

#[test]
fn the_format_of_an_overlap_is_pinned_and_waits_for_level_12() {
    let mut catalog = Catalog::new();
    let _ = run(&mut catalog, "shop", UserChange::Create(token(1))).unwrap();

    let rotation = command(&catalog, "shop", overlap(3, 100));
    let encoded = String::from_utf8(rotation.encode().to_vec()).unwrap();
    assert!(encoded.contains(r#""change":{"rotate_with_overlap":{"token":{"salt":"#));
    assert!(encoded.contains(r#"=="}},"overlap_ms":100}}"#));

    let _ = catalog.apply(rotation).into_result().unwrap();
    let snapshot = String::from_utf8(catalog.encode().to_vec()).unwrap();
    assert!(snapshot.contains(r#""earlier_tokens":[{"token":{"salt":"#));
    assert!(snapshot.contains(r#"=="}},"expires_at_ms":1101}],"revision":2}"#));
    assert_eq!(Catalog::decode(snapshot.as_bytes()).unwrap(), catalog);
}

#[test]
fn from_level_12_one_successor_gets_a_deleted_users_producer_name_with_its_id() {
    let may_take_over = false;
    for (level, is_released) in [(FeatureLevel::V11, false), (FeatureLevel::V12, true)] {
        let mut catalog = cluster_at_level(level);
        let id = catalog.producers().next_id();
        let _ = run(&mut catalog, "shop", UserChange::Create(token(1))).unwrap();
        let _ = catalog.apply(claim("shop.t", "shop", 1, may_take_over)).into_result().unwrap();
        let _ = catalog.apply(claim("till.t", "till", 2, may_take_over)).into_result().unwrap();

        let _ = run(&mut catalog, "shop", UserChange::Delete).unwrap();
        let snapshot = String::from_utf8(catalog.encode().to_vec()).unwrap();
        assert_eq!(snapshot.contains(&format!(r#""producer_owners":{{"{id}":null,"#)), is_released);

        let mut catalog = Catalog::decode(snapshot.as_bytes()).unwrap();
        let claimed = catalog.apply(claim("shop.t", "successor", 3, may_take_over));
        assert_eq!(matches!(claimed, Outcome::ProducerClaimed { id: kept, .. } if kept == id), is_released);
        for name in ["shop.t", "till.t"] {
            let refusal = catalog.apply(claim(name, "other", 4, may_take_over)).into_result().unwrap_err();
            assert_eq!(refusal.error_code(), Some(ErrorCode::PermissionDenied));
        }
    }
}
