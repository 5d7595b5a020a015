//! Reads the descriptor sets that `protoc -o` and `buf build` write. Pure.
//!
//! The library knows no editions. So a file of an edition becomes the proto3 file whose messages have the same bytes.

use anyhow::Context as _;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, ReflectMessage as _,
    prost_types::{
        DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
        FileDescriptorSet, UninterpretedOption,
        field_descriptor_proto::{Label, Type},
    },
};

// The values of `google.protobuf.FeatureSet` that differ from the defaults of all editions.
const IMPLICIT: i32 = 2;
const LEGACY_REQUIRED: i32 = 3;
const EXPANDED: i32 = 2;
const DELIMITED: i32 = 2;

/// The files of a descriptor set; `None` if the bytes are none.
pub(super) fn decode(bytes: &[u8]) -> anyhow::Result<Option<Vec<FileDescriptorProto>>> {
    let Some(mut set) = FileDescriptorSet::decode(bytes).ok().filter(|set| !set.file.is_empty()) else {
        return Ok(None);
    };

    // The generated types drop the features, so those are read from a second copy.
    let descriptor = DescriptorPool::global().get_message_by_name("google.protobuf.FileDescriptorSet");
    let whole = DynamicMessage::decode(descriptor.context("descriptor.proto is missing")?, bytes)?;
    for (file, whole) in set.file.iter_mut().zip(children(&whole, "file")) {
        if file.syntax() == "editions" {
            file.syntax = Some("proto3".to_owned());
            let features = Features::default().within(&whole);
            features.apply_to_messages(&mut file.message_type, children(&whole, "message_type"));
            features.apply_to_fields(&mut file.extension, children(&whole, "extension"), &[]);
            file.enum_type.iter_mut().for_each(start_at_zero);
        }
    }
    Ok(Some(set.file))
}

/// Applies the features of an edition's source, which was parsed as proto3.
pub(super) fn of_edition(mut file: FileDescriptorProto) -> anyhow::Result<FileDescriptorProto> {
    file.syntax = Some("editions".to_owned());
    let files = decode(&FileDescriptorSet { file: vec![file] }.encode_to_vec())?;
    files.into_iter().flatten().next().context("its messages are nested too deeply")
}

/// A closed enum may start with any number, but one of proto3 starts with 0.
fn start_at_zero(values: &mut EnumDescriptorProto) {
    let zero = match values.value.iter().position(|value| value.number() == 0) {
        Some(at) => values.value.remove(at),
        None => {
            EnumValueDescriptorProto { name: Some(format!("{}_0_", values.name())), number: Some(0), options: None }
        }
    };
    values.value.insert(0, zero);
}

/// A feature as a source states it: `features.NAME = VALUE`, or `features = {NAME: VALUE}`.
fn feature_in_source(options: &DynamicMessage, name: &str) -> Option<i32> {
    let features = options.descriptor().parent_pool().get_message_by_name("google.protobuf.FeatureSet")?;
    let kind = features.get_field_by_name(name)?.kind();
    let number_in = |option: &DynamicMessage| {
        let option: UninterpretedOption = option.transcode_to().ok()?;
        let mut words: Vec<&str> = option.name.iter().map(|part| part.name_part.as_str()).collect();
        words.push(option.identifier_value());
        words.extend(option.aggregate_value().split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
        words.retain(|word| !word.is_empty());

        let value = words.strip_prefix(&["features"])?.windows(2).find(|pair| pair[0] == name)?[1];
        Some(kind.as_enum()?.get_value_by_name(value)?.number())
    };
    children(options, "uninterpreted_option").iter().find_map(number_in)
}

fn children(parent: &DynamicMessage, name: &str) -> Vec<DynamicMessage> {
    let list = parent.get_field_by_name(name);
    let items = list.as_ref().and_then(|list| list.as_list()).unwrap_or_default();
    items.iter().filter_map(|item| item.as_message().cloned()).collect()
}

fn child(parent: &DynamicMessage, name: &str) -> Option<DynamicMessage> {
    parent.get_field_by_name(name)?.as_message().cloned()
}

/// The features that change a message's bytes, with 0 for the default. Only files and fields can set them.
#[derive(Clone, Copy, Default)]
struct Features {
    presence: i32,
    repeated_encoding: i32,
    message_encoding: i32,
}

impl Features {
    /// These features, with those that a file or a field sets.
    fn within(self, element: &DynamicMessage) -> Self {
        let Some(options) = child(element, "options").filter(|_| element.has_field_by_name("options")) else {
            return self;
        };
        let compiled = |name: &str| child(&options, "features")?.get_field_by_name(name)?.as_enum_number();
        let get =
            |name: &str| compiled(name).filter(|number| *number != 0).or_else(|| feature_in_source(&options, name));
        Self {
            presence: get("field_presence").unwrap_or(self.presence),
            repeated_encoding: get("repeated_field_encoding").unwrap_or(self.repeated_encoding),
            message_encoding: get("message_encoding").unwrap_or(self.message_encoding),
        }
    }

    /// The decoder limits the depth of messages, and so that of this recursion.
    fn apply_to_messages(self, messages: &mut [DescriptorProto], wholes: Vec<DynamicMessage>) {
        let is_entry = |message: &DescriptorProto| message.options.as_ref().is_some_and(|options| options.map_entry());
        // A map is the same in all editions.
        for (message, whole) in messages.iter_mut().zip(wholes).filter(|(message, _)| !is_entry(message)) {
            let entries = message.nested_type.iter().filter(|nested| is_entry(nested));
            let maps: Vec<String> = entries.map(|entry| format!(".{}.{}", message.name(), entry.name())).collect();
            self.apply_to_fields(&mut message.field, children(&whole, "field"), &maps);
            self.apply_to_fields(&mut message.extension, children(&whole, "extension"), &[]);
            self.apply_to_messages(&mut message.nested_type, children(&whole, "nested_type"));
            message.enum_type.iter_mut().for_each(start_at_zero);
        }
    }

    /// `maps` has the ends of the type names of map fields.
    fn apply_to_fields(self, fields: &mut [FieldDescriptorProto], wholes: Vec<DynamicMessage>, maps: &[String]) {
        for (field, whole) in fields.iter_mut().zip(wholes) {
            let features = self.within(&whole);
            let is_map = maps.iter().any(|map| field.type_name().ends_with(map.as_str()));
            if features.message_encoding == DELIMITED && field.r#type() == Type::Message && !is_map {
                field.set_type(Type::Group);
            }

            if field.label() == Label::Repeated {
                if features.repeated_encoding == EXPANDED {
                    field.options.get_or_insert_default().packed = Some(false);
                }
            } else if features.presence != IMPLICIT {
                field.proto3_optional = Some(true);
                if features.presence == LEGACY_REQUIRED {
                    field.set_label(Label::Required);
                }
            }
        }
    }
}
