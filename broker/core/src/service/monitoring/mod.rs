//! What operators and their tools ask a node: whether it is ready, its metrics, and the cluster's versions. All of it
//! comes from this node's state. No request here calls another node or wakes a partition.
//!
//! | file | contents |
//! |---|---|
//! | `handler` | [`MonitoringHandler`], through which listeners reach the rest |
//! | `readiness` | the checks behind `/readyz` and `busbar health --ready` |
//! | `startup` | the progress of a node's start, and the wait before it announces that it is ready |
//! | `node_metrics` | the metrics of topics, storage, admission and connections |
//! | `cluster_metrics` | the metrics of nodes, partitions and replicas |
//! | `group_metrics` | the lag of consumer groups |
//! | `group_progress` | the unfinished records of each group and partition |
//! | `oldest_records` | the ages of the oldest unfinished records, which a task looks up |
//! | `queue_metrics` | the backlogs of queues, which a task collects from the partitions' leaders |
//! | `transaction_metrics` | the counts and ages of transactions |
//! | `table_metrics` | how full the bounded tables are |
//! | `remote_metrics` | the lag of uploads, and the requests to buckets |
//! | `quota_metrics`, `fault_metrics` | the metrics of rate limits, and of injected faults |
//! | `backup_metrics` | the lag of the backups in the bucket |
//! | `traffic` | the rates of producers, topics, groups and the node |

mod backup_metrics;
mod cluster_metrics;
mod fault_metrics;
mod group_metrics;
mod group_progress;
mod handler;
mod node_metrics;
mod oldest_records;
mod queue_metrics;
mod quota_metrics;
mod readiness;
mod remote_metrics;
mod startup;
mod table_metrics;
pub mod traffic;
mod transaction_metrics;

pub use handler::MonitoringHandler;
pub use readiness::Readiness;
