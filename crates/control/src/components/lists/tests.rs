//! Lists over tables in memory, compared with a plain filter and sort of the same records.

use palyra_proto::common::v1::{self as wire, Page};
use palyra_proto::journal::v1::ListRowsRequest;
use palyra_state::identity::{Ban, Device};
use palyra_state::nodes::{Node, NodeStatus};
use palyra_state::tables::{self, Key, Present};
use palyra_state::{MemRead, Meta, Row};

use super::*;

/// Devices in the fleet: several chunks of a scan.
const FLEET: u64 = 900;

fn put<V: prost::Message + Default>(state: &mut MemRead, table: &Table<V>, key: impl Key, value: &V) {
    state.absorb(&[(table.key(key), Some(value.encode_to_vec().into()))].into());
}

/// Returns an id that sorts differently from `number`.
fn id(number: u64) -> Id {
    Id::from_slice(&palyra_state::Digest::of(&number.to_be_bytes()).to_bytes()[..16]).unwrap()
}

fn is_removed(number: u64) -> bool {
    number >= 300
}

fn add(state: &mut MemRead, number: u64, name: &str) {
    let (id, name) = (id(number), format!("{name}-{number}"));
    if is_removed(number) {
        return put(
            state,
            &tables::BANS,
            id,
            &Ban {
                id,
                name,
                ..Ban::default()
            },
        );
    }
    put(
        state,
        &tables::DEVICES,
        id,
        &Device {
            id,
            name,
            ..Device::default()
        },
    );
    let labels = [("a=b", "Plzeň"), ("zone", ["a", "b", "c"][number as usize % 3])];
    let node = Node {
        device_id: id,
        status: NodeStatus::ALL[number as usize % 4] as i32,
        labels: labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        registered_at: number,
        cordon: (number < 20).then(Box::default),
        ..Node::default()
    };
    put(
        state,
        &tables::NODES_BY_STATUS,
        (node.status as u32, id),
        &Present {},
    );
    put(state, &tables::NODES, id, &node);
}

fn fleet() -> (MemRead, Directory) {
    let (mut state, mut directory) = (MemRead::new(), Directory::default());
    for number in 0..FLEET {
        add(&mut state, number, ["web", "Web"][number as usize % 2]);
    }
    assert!(directory.refresh(&state, None, usize::MAX));
    (state, directory)
}

fn ask(text: &str, selector: &str, states: &str, sort: &str) -> wire::Query {
    wire::Query {
        text: text.into(),
        selector: selector.into(),
        states: vec![states.into()],
        sort: sort.into(),
        ..wire::Query::default()
    }
}

/// Reads all pages of a list, and checks that the cache and the tables return the same pages.
fn pages((state, directory): &(MemRead, Directory), kind: &'static Kind, asked: &wire::Query) -> Vec<Id> {
    let (mut ids, mut after) = (Vec::new(), String::new());
    loop {
        let query = Query::new(kind, Some(asked.clone()), Some(&Page { after, limit: 50 }), "").unwrap();
        let all = super::directory::Shown {
            entries: &directory.entries,
            members: None,
        };
        let [one, other] = [None, Some(all)].map(|entries| {
            let found = collect(state, 0, entries, &query);
            (
                found.hits.iter().map(|hit| hit.id).collect::<Vec<_>>(),
                found.page,
            )
        });
        assert_eq!(one, other);
        assert!(
            ids.is_empty() || !one.0.is_empty(),
            "a cursor led to an empty page"
        );
        ids.extend(one.0);
        after = one.1.next;
        if after.is_empty() {
            return ids;
        }
    }
}

#[test]
fn paged_list_returns_each_match_once_in_sort_order() {
    let fleet = fleet();
    let check = |text: &str, selector, states, meant: fn(u64) -> bool| {
        for sort in ["", "name", "created", "label:zone"] {
            let mut numbers: Vec<u64> = (0..FLEET).filter(|n| !is_removed(*n) && meant(*n)).collect();
            match sort {
                "" => numbers.sort_by_key(|n| id(*n)),
                "label:zone" => numbers.sort_by_key(|n| (n % 3, id(*n))),
                _ => {}
            }
            let mut asked = ask(text, selector, states, sort);
            let mut expected: Vec<Id> = numbers.into_iter().map(id).collect();
            assert_eq!(pages(&fleet, &kinds::NODES, &asked), expected, "{asked:?}");
            asked.descending = true;
            expected.reverse();
            assert_eq!(pages(&fleet, &kinds::NODES, &asked), expected, "{asked:?}");
        }
    };
    check("", "", "", |_| true);
    check("", "", "online", |n| n % 4 == 0);
    check("", "zone notin (a),!a", " Online, gone,!cordoned", |n| {
        n % 3 != 0 && matches!(n % 4, 0 | 3) && n >= 20
    });
    check("PLZEŇ  zone=b wEb-1", "", "", |n| {
        n % 3 == 1 && n.to_string().starts_with('1')
    });
    check(&id(7).to_string()[19..].to_lowercase(), "", "cordoned", |n| {
        n == 7
    });
    check(&id(7).to_string()[..8], "", "", |n| n == 7);
    let mut asked = ask("", "", "all", "name");
    asked.descending = true;
    assert_eq!(
        pages(&fleet, &kinds::DEVICES, &asked),
        (0..FLEET).rev().map(id).collect::<Vec<_>>()
    );
    assert_eq!(pages(&fleet, &kinds::DEVICES, &ask("", "", "", "")).len(), 300);
}

/// Replicas of different releases must accept each other's cursors.
#[test]
fn page_cursor_format_is_stable() {
    let page = Page {
        after: String::new(),
        limit: 1,
    };
    let query = Query::new(
        &kinds::NODES,
        Some(ask("web-12", "", "", "name")),
        Some(&page),
        "",
    )
    .unwrap();
    let pinned = format!("name.asc.7765622d3002313200{}", hex::encode(id(12).to_bytes()));
    assert_eq!(collect(&fleet().0, 0, None, &query).page.next, pinned);
}

#[test]
fn per_state_counts_respect_all_filters_except_the_state_filter() {
    let asked = wire::Query {
        counts: true,
        since_ms: 12,
        until_ms: 36,
        ..ask("", "zone=a", "online", "")
    };
    let page = Page {
        after: id(12).to_string(),
        limit: 1,
    };
    let query = Query::new(&kinds::NODES, Some(asked), Some(&page), "").unwrap();
    let page = collect(&fleet().0, 0, None, &query).page;
    assert_eq!(
        (page.total, page.counts["gone"], page.counts["cordoned"]),
        (2, 2, 3)
    );
}

#[test]
fn device_cache_updates_incrementally_within_its_memory_budget() {
    let (mut state, mut directory) = fleet();
    add(&mut state, 5, "renamed");
    add(&mut state, FLEET, "new");
    state.absorb(&[(tables::BANS.key(id(400)), None)].into());
    assert!(directory.refresh(
        &state,
        Some([5, 400, FLEET, FLEET + 1].map(id).into()),
        usize::MAX
    ));
    let mut built = Directory::default();
    assert!(built.refresh(&state, None, usize::MAX));
    assert_eq!(directory.entries, built.entries);
    assert!(!built.refresh(&state, None, 10_000) && built.entries.is_empty());
    assert!(!directory.refresh(&state, Some([id(5)].into()), 10_000));
}

#[test]
fn page_ends_early_when_response_is_too_large() {
    let (mut state, _) = fleet();
    let query = Query::new(&kinds::NODES, None, None, "").unwrap();
    let mut found = collect(&state, 0, None, &query);
    let large = Node {
        platform: "x".repeat(PAGE_BYTES),
        ..Node::default()
    };
    put(&mut state, &tables::NODES, found.hits[2].id, &large);
    assert_eq!(found.records(&state, &tables::NODES).len(), 2);
    assert_eq!(found.page.next, found.hits[1].id.to_string());
}

#[test]
fn invalid_list_query_is_rejected() {
    let by_name = format!("name.asc.{}", "00".repeat(17));
    for (kind, asked, after, cause) in [
        (&kinds::NODES, ask("", "", "onlin", ""), "", "no status of nodes"),
        (&kinds::NODES, ask("", "", "", "size"), "", "not a sort order"),
        (&kinds::NODES, ask("", "a in (b", "", ""), "", "not closed"),
        (&kinds::NODES, ask(&"x".repeat(257), "", "", ""), "", "256 bytes"),
        (&kinds::NODES, ask("", "", "", "state"), &by_name, "no cursor"),
        (&kinds::NODES, ask("", "", "", ""), &by_name, "no cursor"),
        (&kinds::APPROVALS, ask("", "a=b", "", ""), "", "no labels"),
    ] {
        let page = Page {
            after: after.into(),
            limit: 0,
        };
        let said = Query::new(kind, Some(asked), Some(&page), "")
            .err()
            .unwrap()
            .to_string();
        assert!(said.contains(cause), "{said}");
    }
}

#[test]
fn journal_search_matches_only_what_caller_may_see() {
    let (mut state, mut meta) = (MemRead::new(), Meta::default());
    (
        meta.journal_trimmed.index,
        meta.journal_first.index,
        meta.journal_last.index,
    ) = (9, 10, 29);
    put(&mut state, &tables::META, (), &meta);
    for index in 10..30 {
        let actor = ["operator/anna", "anonymous/192.0.2.7"][index as usize % 2].into();
        let row = Row {
            index,
            at_ms: index / 2,
            actor,
            action: "node.gone".into(),
            ..Row::default()
        };
        put(&mut state, &tables::JOURNAL, (index, 0u32), &row);
    }
    let find = |query: &wire::Query, actor: &str, after: &str, redacted| {
        let request = ListRowsRequest {
            query: Some(query.clone()),
            actor: vec![actor.into()],
            page: Some(Page {
                after: after.into(),
                limit: 3,
            }),
            ..ListRowsRequest::default()
        };
        let found = journal::search(&state, &request, redacted, &Default::default()).unwrap();
        let indexes: Vec<u64> = found.rows.iter().map(|row| row.index).collect();
        format!(
            "{indexes:?} {:?} {} {}",
            found.page.next,
            found.page.total,
            found.gap_first.is_some()
        )
    };
    let mut query = wire::Query {
        since_ms: 7,
        until_ms: 11,
        ..wire::Query::default()
    };
    assert_eq!(find(&query, "anna", "", false), r#"[14, 16, 18] "18.0" 0 false"#);
    assert_eq!(find(&query, "anna", "18.0", false), r#"[20] "" 0 false"#);
    assert_eq!(find(&query, "", "3.0", false), r#"[14, 15, 16] "16.0" 0 true"#);
    query.descending = true;
    assert_eq!(find(&query, "", "16.0", false), r#"[15, 14] "" 0 false"#);
    (query.text, query.counts) = ("192.0.2".into(), true);
    assert_eq!(find(&query, "", "", false), r#"[21, 19, 17] "17.0" 4 false"#);
    assert_eq!(find(&query, "", "", true), r#"[] "" 0 false"#);
}

#[test]
fn summary_counts_every_trusted_device_however_many_values_a_label_has() {
    let mut state = MemRead::new();
    for number in 0..1_500 {
        let labels =
            [("serial", number), ("zone", number % 2)].map(|(key, value)| (key.into(), value.to_string()));
        let device = Device {
            id: id(number),
            status: i32::from(number >= 1_400),
            labels: labels.into(),
            ..Device::default()
        };
        put(&mut state, &tables::DEVICES, device.id, &device);
    }
    let count = |name: &str| {
        let mut summary = Summary::new(palyra_state::labels::Selector::default(), name, false, false);
        for number in 0..1_500 {
            summary.add(&state, &Entry::read(&state, id(number)).unwrap());
        }
        summary.finish()
    };
    let (all, serials) = (count(""), count("serial"));
    assert_eq!(
        (all.nodes, all.labels.len(), all.other_nodes["serial"]),
        (1_400, 22, 1_380)
    );
    assert_eq!(
        (all.labels[21].nodes, all.labels[21].set_by_operators),
        (700, 700)
    );
    assert_eq!(
        (serials.labels.len(), serials.other_nodes["serial"]),
        (1_000, 400)
    );
}
