//! Scenarios with real `busbar` processes. They are one test program, so that the harness is compiled and linked once.

mod bad_input;
mod bench;
mod chaos;
mod cli;
mod compaction;
mod damage;
mod dead_letters;
mod docker;
mod failover;
mod filters;
mod full_disk;
mod group_command;
mod groups;
mod groups_cli;
mod groups_consumers;
mod groups_records;
mod hibernation;
mod hostile;
mod limits;
mod membership;
mod named_producers;
mod publish_subscribe;
mod released;
mod request_reply;
mod retention;
