//! Lets the library accept fields whose names differ only in case or underscores, as protoc does. Pure.
//!
//! Of `user_name` and `username`, the second gets another name and keeps its JSON name. So JSON still has both spellings.

use std::collections::BTreeSet;

use prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto};

pub(super) fn separate(file: &mut FileDescriptorProto) {
    // The library checks only proto3.
    if file.syntax() == "proto3" {
        file.message_type.iter_mut().for_each(separate_within);
    }
}

/// The parser and the decoder limit the depth of messages, and so that of this recursion.
fn separate_within(message: &mut DescriptorProto) {
    let folded = |field: &FieldDescriptorProto| field.name().replace('_', "").to_ascii_lowercase();
    // Only a name without an underscore is its own JSON name, and so loses nothing.
    let with_underscore = message.field.iter().filter(|field| field.name().contains('_'));
    let mut taken: BTreeSet<String> = with_underscore.map(folded).collect();

    for field in message.field.iter_mut().filter(|field| !field.name().contains('_')) {
        let is_free = taken.insert(folded(field));
        if !is_free {
            let name = field.name().to_owned();
            field.name = Some(format!("{name}_field_{}", field.number()));
            field.json_name.get_or_insert(name);
        }
    }
    message.nested_type.iter_mut().for_each(separate_within);
}
