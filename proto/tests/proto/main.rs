//! Integration tests of `busbar-proto`, linked as one program.

mod batch_properties;
mod errors_doc;
mod golden_batches;
