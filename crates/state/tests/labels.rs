//! Tests of label selectors: the cases from kubectl's documentation, and random selectors against a reference model.

use std::collections::BTreeMap;

use palyra_state::labels::Selector;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn labels(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn label_selectors_match_the_same_nodes_as_in_kubectl() {
    let nodes = ["role=web site=brno", "role=db site=brno", "site=praha", ""].map(labels);
    for (text, expected) in [
        ("role=web", [true, false, false, false]),
        ("role==web", [true, false, false, false]),
        ("role = web , site = brno", [true, false, false, false]),
        ("role!=web", [false, true, true, true]),
        ("role in (web, db)", [true, true, false, false]),
        ("role in (web),site notin (praha)", [true, false, false, false]),
        ("role notin (web)", [false, true, true, true]),
        ("role", [true, true, false, false]),
        ("!role", [false, false, true, true]),
        ("site,!role", [false, false, true, false]),
        ("role=web,role=db", [false; 4]),
        ("role=", [false; 4]),
    ] {
        let selector = Selector::parse(text).unwrap();
        assert_eq!(
            nodes.each_ref().map(|node| selector.matches(node)),
            expected,
            "{text}"
        );
    }
}

#[test]
fn malformed_label_selectors_are_refused() {
    for text in [
        "",
        ",",
        "role=web,",
        "=web",
        "!role=web",
        "role web",
        "role in web",
        "role in (web",
        "role in (web) site=brno",
        "role within (web)",
        "cores>",
        "cores>many",
        ">4",
        "cores<>4",
        "cores>4 role=web",
        "site!=brno role=till",
        "site!=brno;role=till",
        "site!=brno && role=till",
        "site!==brno",
        "site!=brno role in (till)",
        "fact.memory>64",
        "site notin (brno role=till)",
    ] {
        assert!(Selector::parse(text).is_err(), "{text:?}");
    }
}

#[test]
fn selector_that_an_earlier_release_stored_keeps_its_meaning() {
    let node = [("tier".to_owned(), "a b=c".to_owned())].into();
    assert!(!Selector::stored("tier!=a b=c").unwrap().matches(&node));
    assert!(Selector::parse("tier!=a (old)").is_ok());
}

#[test]
fn comparisons_order_numbers_sizes_and_versions() {
    for (label, text, expected) in [
        ("cores=10", "cores>9", true),
        ("cores=4", "cores > 4", false),
        ("cores=4", "cores>=4,cores<=4", true),
        ("cold=-5", "cold<-1", true),
        ("cores=many", "cores<4", false),
        ("other=1", "cores<4", false),
        ("fact.memory=512MiB", "fact.memory<1gb", true),
        ("app=1.10", "app>1.9", true),
        ("app=2.0.0-rc.1", "app<2", true),
        ("app=v2.0", "app>=2", true),
        ("fact.kernel=6.1.0-18-amd64", "fact.kernel>=6.1", true),
        ("fact.bundle.app=1.3", "fact.bundle.app=1.3.0", true),
        ("fact.bundle.app=1.3", "fact.bundle.app!=v1.3.0", false),
        ("ring=1.3", "ring=1.3.0", false),
    ] {
        let selector = Selector::parse(text).unwrap();
        assert_eq!(selector.matches(&labels(label)), expected, "{label} {text}");
        assert_eq!(Selector::parse(&selector.to_string()), Ok(selector));
    }
}

#[test]
fn selector_with_only_equality_terms_converts_to_a_label_map() {
    let read = |text| Selector::parse(text).unwrap();
    assert_eq!(
        read("role=web,site=brno,note=a=b").as_labels(),
        Some(labels("role=web site=brno note=a=b"))
    );
    assert_eq!(read("role=web,!site").as_labels(), None);
    assert_eq!(
        read("role=web,role=db").as_labels(),
        None,
        "no node has both: one of them alone would say another thing"
    );
    assert_eq!(read("role=web,!site").equalities(), labels("role=web"));
    assert_eq!(read(r"dir=C:\new").equalities(), labels(r"dir=C:\new"));
}

/// Generates label names and values from a small set, so that they collide. Some contain selector syntax.
fn word() -> impl Strategy<Value = String> {
    prop::sample::select(vec![
        "a",
        "b",
        "in",
        "x=y",
        "!x",
        "p,q",
        "(r)",
        "two words",
        "\\",
        " ",
    ])
    .prop_map(str::to_owned)
}

/// One requirement of a selector, which can be rendered as text and evaluated directly.
#[derive(Clone, Debug)]
struct Asked {
    key: String,
    form: usize,
    values: Vec<String>,
    space: bool,
}

impl Asked {
    fn text(&self) -> String {
        let plain = |text: &String| {
            let signs = text.chars().map(|c| {
                if c.is_alphanumeric() {
                    c.to_string()
                } else {
                    format!("\\{c}")
                }
            });
            signs.collect::<String>()
        };
        let (key, space) = (plain(&self.key), if self.space { " " } else { "" });
        let values: Vec<String> = self.values.iter().map(plain).collect();
        let all = values.join(&format!(",{space}"));
        match self.form {
            0 => format!("{space}{key}{space}={space}{}", values[0]),
            1 => format!("{key}{space}=={}{space}", values[0]),
            2 => format!("{key}{space}!={space}{}", values[0]),
            3 => format!("{key} in{space}({all})"),
            4 => format!("{key} notin ({space}{all}){space}"),
            5 => format!("{key}{space}"),
            _ => format!("{space}!{key}"),
        }
    }

    fn holds(&self, labels: &BTreeMap<String, String>) -> bool {
        match (self.form, labels.get(&self.key)) {
            (0 | 1, value) => value == Some(&self.values[0]),
            (2, value) => value != Some(&self.values[0]),
            (3, Some(value)) => self.values.contains(value),
            (4, Some(value)) => !self.values.contains(value),
            (3, None) => false,
            (4, None) => true,
            (5, value) => value.is_some(),
            (_, value) => value.is_none(),
        }
    }
}

fn asked() -> impl Strategy<Value = Asked> {
    let values = prop::collection::vec(word(), 1..4);
    (word(), 0..7usize, values, any::<bool>()).prop_map(|(key, form, values, space)| Asked {
        key,
        form,
        values,
        space,
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2_000,
        rng_seed: RngSeed::Fixed(26),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn versions_compare_like_their_numbers(value in [0..12u8, 0..12, 0..12], bound in [0..12u8, 0..12, 0..12]) {
        let text = |numbers: [u8; 3]| numbers.map(|number| number.to_string()).join(".");
        let node = labels(&format!("app={}", text(value)));
        let holds = |operator| Selector::parse(&format!("app{operator}{}", text(bound))).unwrap().matches(&node);
        let expected = [value < bound, value <= bound, value > bound, value >= bound];
        prop_assert_eq!(["<", "<=", ">", ">="].map(holds), expected);
    }

    #[test]
    fn any_text_is_refused_or_printed_as_the_same_selector(text in r"[a1.<>=!(), \\]{0,10}") {
        if let Ok(selector) = Selector::parse(&text) {
            prop_assert_eq!(Selector::parse(&selector.to_string()), Ok(selector));
        }
    }

    #[test]
    fn random_label_selectors_behave_like_the_reference_model(
        asked in prop::collection::vec(asked(), 1..4),
        labels in prop::collection::btree_map(word(), word(), 0..6),
    ) {
        let text: Vec<String> = asked.iter().map(Asked::text).collect();
        let text = text.join(",");
        let selector = Selector::parse(&text).map_err(|why| TestCaseError::fail(format!("{text}: {why}")))?;
        let expected = asked.iter().all(|asked| asked.holds(&labels));
        prop_assert_eq!(selector.matches(&labels), expected, "{}", &text);
        prop_assert_eq!(Selector::parse(&selector.to_string()), Ok(selector.clone()), "{}", selector);
        let equal = selector.equalities();
        prop_assert!(!expected || equal.iter().all(|(name, value)| labels.get(name) == Some(value)));
    }
}
