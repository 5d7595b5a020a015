//! Conversions with known bytes, and the errors for files and values that do not fit.

use std::fs;

use super::*;

const SHOP: &str = r#"syntax = "proto3";
package shop;
import "shop/money.proto";
import "google/protobuf/timestamp.proto";
message Order { string id = 1; Money total = 2; google.protobuf.Timestamp paid_at = 3; }
message Refund { message Line { int32 cents = 1; } Line line = 1; }
"#;
const MONEY: &str = r#"syntax = "proto3"; package shop; message Money { int32 cents = 1; }"#;

fn load(source: &[u8], name: Option<&str>) -> Result<Schema, String> {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("money.proto"), MONEY).unwrap();
    fs::write(dir.join("shop.proto"), source).unwrap();

    load_files(vec![dir.join("shop.proto")], name)
}

fn load_files(proto: Vec<PathBuf>, name: Option<&str>) -> Result<Schema, String> {
    let args = ProtoArgs { proto, message_type: name.map(str::to_owned), key_message: None, proto_path: Vec::new() };
    args.schemas().map(|schemas| schemas.value.unwrap()).map_err(|error| error.to_string())
}

fn schema(name: &str) -> Schema {
    load(SHOP.as_bytes(), Some(name)).unwrap()
}

#[test]
fn json_becomes_protobuf_and_back() {
    let order = schema("shop.Order");
    let value = order.encode(br#"{"id":"a","total":{"cents":5},"paid_at":"1970-01-01T00:00:07Z"}"#, None).unwrap();

    assert_eq!(value, &b"\x0a\x01a\x12\x02\x08\x05\x1a\x02\x08\x07"[..]);
    assert_eq!(order.decode(&value).unwrap(), r#"{"id":"a","total":{"cents":5},"paidAt":"1970-01-01T00:00:07Z"}"#);
    assert_eq!(schema("Money").decode(b"").unwrap(), r#"{"cents":0}"#);
}

#[test]
fn confluents_framing_has_the_schema_and_the_path_to_the_message() {
    for (name, json, want) in [
        ("Order", r#"{"id":"a"}"#, &b"\0\0\0\x01\x02\0\x0a\x01a"[..]),
        ("Refund.Line", r#"{"cents":5}"#, &b"\0\0\0\x01\x02\x04\x02\0\x08\x05"[..]),
    ] {
        let schema = schema(name);
        assert_eq!(schema.encode(json.as_bytes(), Some(258)).unwrap(), want);
        assert_eq!(schema.decode(want).unwrap(), json);
        assert!(!schema.other_message_warning.is_completed());
    }

    let refund = schema("Refund");
    refund.decode(b"\0\0\0\0\x01\0").unwrap();
    assert!(refund.other_message_warning.is_completed());
}

#[test]
fn values_that_do_not_fit_are_refused() {
    let order = schema("Order");
    for value in [&b"\0"[..], b"\0\0\0\0\x01", b"\0\0\0\0\x01\x01", b"\0\0\0\0\x01\xfe\xff\xff\x7f", b"\x0a\x05a"] {
        assert!(order.decode(value).is_err(), "{value:?}");
    }

    for (json, want) in [(r#"{"idd":"a"}"#, "idd"), ("{", "--input raw"), ("{}{}", "trailing"), ("[]", "shop.Order")] {
        let error = order.encode(json.as_bytes(), None).unwrap_err().to_string();
        assert!(error.contains(want), "{json}: {error}");
    }
}

#[test]
fn the_cause_of_invalid_json_is_named() {
    let order = schema("Order");
    for (json, want) in [("{\"id\":\u{a0}\"a\"}", "no-break space"), ("{'id':'a'}", "double quotes")] {
        let error = order.encode(json.as_bytes(), None).unwrap_err().to_string();
        assert!(error.contains(want), "{json}: {error}");
    }
}

#[test]
fn an_unknown_field_gets_a_warning_at_any_depth() {
    let order = schema("Order");
    order.decode(b"\x12\x02\x08\x05").unwrap();
    assert!(!order.unknown_fields_warning.is_completed());

    order.decode(b"\x12\x02\x10\x05").unwrap();
    assert!(order.unknown_fields_warning.is_completed());
}

#[test]
fn a_file_is_read_as_editors_save_it() {
    let marked = format!("\u{feff}{}", MONEY.replace("; ", ";\r\n"));
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin1 = [&b"// gr\xf6\xdfe\n"[..], MONEY.as_bytes()].concat();

    for source in [marked.into_bytes(), utf16, latin1] {
        assert_eq!(load(&source, None).unwrap().message.full_name(), "shop.Money");
    }
}

#[test]
fn a_wrong_file_or_name_is_explained() {
    for (source, name, want) in [
        (SHOP, None, "--message: shop.Order, shop.Refund"),
        (SHOP, Some("Ordre"), "no message Ordre; it has shop.Order"),
        ("syntax = \"proto3\";\nmessage {", None, "shop.proto:2:"),
        ("syntax = \"proto3\"; import \"absent.proto\";", None, "--proto-path"),
        ("", None, "defines no message"),
        ("// new\nedition = \"2099\"; message A {}", None, "is supported only in a descriptor set"),
        ("edition = '2023'; option features.message_encoding = DELIMITED;", None, "only in a descriptor set"),
        ("edition = '2023';\nmessage A {\nreserved a; Absent b = 1; }", None, "shop.proto:3:"),
    ] {
        let error = load(source.as_bytes(), name).err().unwrap();
        assert!(error.contains(want), "{source}: {error}");
    }
}

#[test]
fn several_files_share_their_messages_also_if_one_imports_another() {
    let dir = tempfile::tempdir().unwrap();
    let files = [
        ("money", MONEY),
        ("paid", r#"syntax = "proto3"; import "money.proto"; message Paid { shop.Money total = 1; }"#),
        ("any", r#"syntax = "proto3"; import "google/protobuf/any.proto"; message Box { google.protobuf.Any a = 1; }"#),
    ];
    let mut paths = Vec::from(files.map(|(name, source)| {
        let path = dir.path().join(name).with_extension("proto");
        fs::write(&path, source).unwrap();
        path
    }));

    let json = r#"{"a":{"@type":"type.googleapis.com/Paid","total":{"cents":5}}}"#;
    let value = load_files(paths.clone(), Some("Box")).unwrap().encode(json.as_bytes(), None).unwrap();
    paths.reverse();
    assert_eq!(load_files(paths.clone(), Some("Box")).unwrap().decode(&value).unwrap(), json);

    paths.truncate(1);
    let error = load_files(paths, None).unwrap().decode(&value).unwrap_err().to_string();
    assert!(error.contains("another --proto"), "{error}");
}

#[test]
fn a_descriptor_set_of_an_edition_gives_the_bytes_of_protoc() {
    // The output of `protoc -o` for this file:
    //
    // edition = "2023";
    // message Order {
    //   int32 explicit = 1;
    //   int32 implicit = 2 [features.field_presence = IMPLICIT];
    //   string id = 3 [features.field_presence = LEGACY_REQUIRED];
    //   repeated int32 packed = 4;
    //   repeated int32 expanded = 5 [features.repeated_field_encoding = EXPANDED];
    //   Order inner = 6 [features.message_encoding = DELIMITED];
    // }
    let set = b"\x0a\xda\x01\x0a\x0border.proto\x22\xbd\x01\x0a\x05Order\x12\x1a\x0a\x08explicit\x18\x01\x20\x01\x28\
        \x05R\x08explicit\x12\x21\x0a\x08implicit\x18\x02\x20\x01\x28\x05B\x05\xaa\x01\x02\x08\x02R\x08impli\
        cit\x12\x15\x0a\x02id\x18\x03\x20\x01\x28\x09B\x05\xaa\x01\x02\x08\x03R\x02id\x12\x16\x0a\x06packed\
        \x18\x04\x20\x03\x28\x05R\x06packed\x12\x21\x0a\x08expanded\x18\x05\x20\x03\x28\x05B\x05\xaa\x01\x02\
        \x18\x02R\x08expanded\x12\x23\x0a\x05inner\x18\x06\x20\x01\x28\x0b\x32\x06.OrderB\x05\xaa\x01\x02\
        \x28\x02R\x05innerb\x08editionsp\xe8\x07";
    let order = load(set, None).unwrap();

    let json = br#"{"explicit":0,"implicit":0,"id":"","packed":[1,2],"expanded":[1,2],"inner":{"id":"a"}}"#;
    let want = b"\x08\x00\x1a\x00\x22\x02\x01\x02\x28\x01\x28\x02\x33\x1a\x01a\x34";
    assert_eq!(order.encode(json, None).unwrap(), &want[..]);
    assert!(order.encode(b"{}", None).is_err());
}

#[test]
fn nothing_is_encoded_that_a_generated_parser_refuses() {
    let source = r#"syntax = "proto2"; import "google/protobuf/any.proto";
        enum Kind { ONE = 1; }
        message Item { required Kind kind = 1; }
        message Cart {
            repeated Item list = 1; map<string, Item> named = 2; optional google.protobuf.Any any = 3;
            optional Cart inner = 4; extensions 9;
        }
        extend Cart { optional Item extra = 9; }"#;
    let cart = load(source.as_bytes(), Some("Cart")).unwrap();
    cart.encode(br#"{"list":[{"kind":"ONE"}]}"#, None).unwrap();

    let deep = format!("{}{{}}{}", r#"{"inner":"#.repeat(102), "}".repeat(102));
    for (json, want) in [
        (r#"{"list":[{}]}"#, "Item.kind is missing"),
        (r#"{"named":{"a":{"kind":null}}}"#, "Item.kind is missing"),
        (r#"{"any":{"@type":"type.googleapis.com/Item"}}"#, "Item.kind is missing"),
        (r#"{"[extra]":{}}"#, "Item.kind is missing"),
        (r#"{"list":[{"kind":7}]}"#, "which is no Kind"),
        (deep.as_str(), "nested too deeply"),
    ] {
        let error = format!("{:#}", cart.encode(json.as_bytes(), None).unwrap_err());
        assert!(error.contains(want), "{json}: {error}");
    }
}

#[test]
fn a_required_field_of_an_edition_takes_only_a_known_number_of_its_enum() {
    // edition = "2023";
    // enum Kind { option features.enum_type = CLOSED; SMALL = 0; }
    // message Item { Kind kind = 1 [features.field_presence = LEGACY_REQUIRED]; }
    let set = b"\x0aV\x0a\x0aitem.proto\x22\x22\x0a\x04Item\x12\x1a\x0a\x04kind\x18\x01\x20\x01\x28\x0e\
        \x32\x05.KindB\x05\xaa\x01\x02\x08\x03\x2a\x17\x0a\x04Kind\x12\x09\x0a\x05SMALL\x10\x00\x1a\
        \x04\x3a\x02\x10\x02b\x08editionsp\xe8\x07";
    let item = load(set, None).unwrap();
    assert_eq!(item.encode(br#"{"kind":0}"#, None).unwrap(), &b"\x08\x00"[..]);

    let error = format!("{:#}", item.encode(br#"{"kind":7}"#, None).unwrap_err());
    assert!(error.contains("which is no Kind"), "{error}");
}

#[test]
fn an_empty_any_is_an_empty_object_wherever_it_is() {
    let source = r#"syntax = "proto2"; import "google/protobuf/any.proto";
        message Item { optional google.protobuf.Any one = 1; }
        message Many { repeated google.protobuf.Any list = 1; }
        message Named { map<string, google.protobuf.Any> map = 1; }
        message Open { extensions 1; }
        extend Open { optional google.protobuf.Any more = 1; }"#;
    for (name, json, bytes) in [
        ("Item", r#"{"one":{}}"#, &b"\x0a\x00"[..]),
        ("Many", r#"{"list":[{},{}]}"#, b"\x0a\x00\x0a\x00"),
        ("Named", r#"{"map":{"a":{}}}"#, b"\x0a\x03\x0a\x01a"),
        ("Open", r#"{"[more]":{}}"#, b"\x0a\x00"),
        ("Item", r#"{"one":{"@type":"/Item","one":{}}}"#, b"\x0a\x0b\x0a\x05/Item\x12\x02\x0a\x00"),
    ] {
        let schema = load(source.as_bytes(), Some(name)).unwrap();
        assert_eq!(schema.decode(bytes).unwrap(), json);
        assert_eq!(schema.decode(&schema.encode(json.as_bytes(), None).unwrap()).unwrap(), json);
    }

    let item = load(source.as_bytes(), Some("Item")).unwrap();
    assert_eq!(item.encode(br#"{"one":{}}"#, None).unwrap(), &b"\x0a\x00"[..]);
    let empty = r#"{"one":{"@type":"/google.protobuf.Empty"}}"#;
    assert_eq!(item.decode(&item.encode(empty.as_bytes(), None).unwrap()).unwrap(), empty);
    item.encode(br#"{"one":{"@type":"/google.protobuf.Duration","value":"1s"}}"#, None).unwrap();
    assert!(item.encode(br#"{"one":{"two":2}}"#, None).is_err());
}

#[test]
fn anys_that_are_nested_without_end_are_refused() {
    let any = load(br#"syntax = "proto3"; import "google/protobuf/any.proto";"#, Some("Any")).unwrap();
    let mut value = Vec::new();
    for _ in 0..200 {
        let type_url = "/google.protobuf.Any".to_owned();
        value = prost_reflect::prost_types::Any { type_url, value }.encode_to_vec();
    }

    let error = format!("{:#}", any.decode(&value).unwrap_err());
    assert!(error.contains("nested too deeply"), "{error}");
}

#[test]
fn neither_options_nor_a_newer_copy_of_googles_files_keep_a_file_from_compiling() {
    let dir = tempfile::tempdir().unwrap();
    let google = dir.path().join("google/protobuf");
    fs::create_dir_all(&google).unwrap();
    fs::write(google.join("descriptor.proto"), "a later syntax").unwrap();

    let source = r#"syntax = "proto3";
        import "google/protobuf/descriptor.proto"; import "google/protobuf/go_features.proto";
        option later_option = true;
        extend google.protobuf.FieldOptions { bool personal = 50001; }
        enum Kind { option allow_alias = true; A = 0; B = 0 [later_option = 1]; }
        message Value { string buyer = 1 [(personal) = true, json_name = "who", later_option = {a: 1}]; }"#;
    let path = dir.path().join("order.proto");
    fs::write(&path, source).unwrap();
    assert_eq!(load_files(vec![path], Some("Value")).unwrap().decode(b"\x0a\x01a").unwrap(), r#"{"who":"a"}"#);
}

#[test]
fn a_source_of_an_edition_gives_the_bytes_of_protoc() {
    let source = r#"/* edition = "1"; */ edition = "2024";
        import option "absent.proto";
        local enum Kind { option features.enum_type = CLOSED; BIG = 2; reserved SMALL, TINY; reserved 5 to max; }
        export message Order {
            reserved old;
            int32 explicit = 1 [default = 7];
            int32 implicit = 2 [features = {field_presence: IMPLICIT}];
            string id = 3 [features.field_presence = LEGACY_REQUIRED, default = "; \" reserved a"];
            repeated int32 packed = 4;
            repeated int32 expanded = 5 [features.repeated_field_encoding = EXPANDED];
            Kind kind = 6;
        }"#;
    let order = load(source.as_bytes(), None).unwrap();

    let json = br#"{"explicit":0,"implicit":0,"id":"","packed":[1,2],"expanded":[1,2],"kind":"BIG"}"#;
    let want = b"\x08\x00\x1a\x00\x22\x02\x01\x02\x28\x01\x28\x02\x30\x02";
    assert_eq!(order.encode(json, None).unwrap(), &want[..]);
    assert!(order.encode(b"{}", None).is_err());
}

#[test]
fn names_may_differ_only_in_case_or_underscores() {
    let source = br#"syntax = "proto3"; message User { int32 username = 1; int32 user_name = 2; int32 Username = 3; }"#;
    let user = load(source, None).unwrap();
    let value = user.encode(br#"{"username":1,"user_name":2,"Username":3}"#, None).unwrap();
    assert_eq!(user.decode(&value).unwrap(), r#"{"username":1,"userName":2,"Username":3}"#);
}

#[test]
fn a_single_extension_number_may_have_options() {
    let source = b"message A { extensions 1 to 2, 4[verification = UNVERIFIED]; } extend A { optional int32 x = 4; }";
    assert_eq!(load(source, None).unwrap().decode(b"\x20\x01").unwrap(), r#"{"[x]":1}"#);
}

#[test]
fn a_double_keeps_its_last_digit() {
    let point = load(br#"syntax = "proto3"; message Point { double x = 1; }"#, None).unwrap();
    for number in (1..1000).map(|step| f64::from(step).sqrt() * 31.0) {
        let value = point.encode(format!(r#"{{"x":{number}}}"#).as_bytes(), None).unwrap();
        assert_eq!(value[1..], number.to_le_bytes(), "{number}");
    }
}

#[test]
fn the_option_packed_decides_the_bytes() {
    for (syntax, is_packed, want) in
        [("proto2", true, &b"\x0a\x02\x01\x02"[..]), ("proto3", false, b"\x08\x01\x08\x02")]
    {
        let source = format!("syntax = '{syntax}'; message A {{ repeated int32 n = 1 [packed = {is_packed}]; }}");
        assert_eq!(load(source.as_bytes(), None).unwrap().encode(br#"{"n":[1,2]}"#, None).unwrap(), want);
    }
}
