//! The count of log lines that never reached the process's stderr.

use crate::telemetry::exposition::Exposition;

/// Lines that a process has dropped, because its stderr did not take them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DroppedLines {
    /// All lines but the audit records.
    pub diagnostics: u64,
    /// The audit records.
    pub audit_records: u64,
}

impl DroppedLines {
    pub(crate) fn export(self, out: &mut Exposition) {
        let series = [("diagnostic", self.diagnostics), ("audit", self.audit_records)];
        let series = series.map(|(kind, count)| (vec![("kind", kind.to_owned())], count));
        let help = "Log lines that were dropped because stderr did not take them: `audit` records, or any other \
                    `diagnostic`.";
        out.counters("busbar_log_dropped_lines_total", help, series);
    }
}
