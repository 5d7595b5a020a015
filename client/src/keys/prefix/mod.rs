//! Lists and watches of the keys with a prefix. The key index has only hashes, so both read the topic's log, as a
//! table does, and keep only the matching keys.

// | module | job |
// |---|---|
// | `values` | the current records of the matching keys, within a limit (pure) |
// | `position` | how far a watch has read, and its text form (pure) |
// | `reader` | loads the current records and reads the changes; notices when it may have missed one |
// | `list`, `watch` | the public calls |

mod list;
mod position;
mod reader;
mod values;
mod watch;

pub use self::{
    list::{KeyList, KeyPage},
    position::WatchPosition,
    watch::{KeyEvent, KeyWatch},
};
