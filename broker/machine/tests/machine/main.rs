//! Tests of the state machines' public API: rule tables, golden traces, and random histories checked against simple
//! models.
#![allow(missing_docs, clippy::unwrap_used)]

mod catalog_acls;
mod catalog_model;
mod catalog_placement;
mod catalog_planner;
mod catalog_recovery;
mod catalog_rules;
mod catalog_trace;
mod catalog_users;
mod compaction_model;
mod compaction_rules;
mod compaction_space;
mod compaction_thinning;
mod feature_level;
mod golden;
mod group_canary;
mod group_model;
mod group_rules;
mod partition_codec;
mod partition_model;
mod partition_rules;
mod partition_trace;
mod support;
mod topic_growth;
mod topic_properties;
