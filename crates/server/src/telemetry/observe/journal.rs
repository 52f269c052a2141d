//! Metrics of the journal, of denied calls and of the search index.

use std::path::Path;

use palyra_control::Control;

use super::Page;

pub(super) fn write(page: &mut Page, control: &Control, now_ms: u64, data_dir: &Path) {
    let classes = control.journal_status().classes;
    let name = "palyra_journal_rows";
    page.family(name, "gauge", "Rows that the journal holds, by class.");
    for class in &classes {
        page.sample(name, &format!("class=\"{}\"", class.name), class.rows);
    }
    let name = "palyra_journal_oldest_row_age_seconds";
    page.family(
        name,
        "gauge",
        "Age of the oldest row of each class that has rows.",
    );
    for class in classes.iter().filter(|class| class.rows > 0) {
        let age = now_ms.saturating_sub(class.oldest_at_ms) / 1000;
        page.sample(name, &format!("class=\"{}\"", class.name), age);
    }
    let name = "palyra_denied_calls_total";
    page.family(name, "counter", "Calls that this replica denied, by reason.");
    for (reason, count) in control.denied_calls() {
        page.sample(name, &format!("reason=\"{reason}\""), count);
    }
    page.gauge(
        "palyra_search_index_bytes",
        "Size of the search index on disk.",
        crate::services::search::size(data_dir),
    );
}
