//! The view model: a [`Page`] consists of [`Section`]s and [`Span`]s. The templates decide how these look.

use crate::actions::editor::Editor;
use crate::actions::rollout::Plan;
use crate::charts::{Bar, Diagram, Qr};
use crate::day::Chart;
use crate::history::History;
use crate::list::Filters;
use crate::pages::browsers::Screen;
use crate::pages::overview::by_label::Breakdown;
use crate::pages::tasks::Decision;
use crate::pages::tasks::tape::Turn;
use crate::params::Params;
use crate::progress::{Grid, Group, Progress};
use crate::words::{self, visible};

/// Text longer than this many bytes is truncated on the page. The download is complete.
const TEXT_MAX: usize = 100_000;

/// A page, ready to be rendered.
#[derive(Debug, Default)]
pub struct Page {
    pub(crate) title: String,
    /// The navigation entry that this page belongs to.
    pub(crate) area: &'static str,
    /// The status and action buttons shown next to the title.
    pub(crate) head: Line,
    pub(crate) sections: Vec<Section>,
    /// Whether live updates are off, because the page shows a form or a secret.
    pub(crate) still: bool,
    /// Whether the page shows data that can change without a new log entry.
    pub restless: bool,
    /// The class of the error that the page shows, or empty if there is none.
    pub refused: String,
}

impl Page {
    pub(crate) fn new(area: &'static str, title: &str, head: Line, sections: Vec<Section>) -> Page {
        Page {
            title: visible(title),
            area,
            head,
            sections,
            ..Page::default()
        }
    }

    pub(crate) fn still(self) -> Page {
        Page { still: true, ..self }
    }
}

/// One panel of a page. Live updates replace whole sections.
#[derive(Debug)]
pub(crate) struct Section {
    pub(crate) title: &'static str,
    pub(crate) aside: Line,
    pub(crate) body: Body,
    /// The equivalent CLI command.
    pub(crate) command: String,
    pub(crate) half: bool,
}

impl Section {
    pub(crate) fn new(title: &'static str, body: Body) -> Section {
        Section {
            title,
            aside: Vec::new(),
            body,
            command: String::new(),
            half: false,
        }
    }

    /// Builds a section of name-value pairs. Pairs without a value are omitted.
    pub(crate) fn facts(title: &'static str, mut facts: Vec<(&'static str, Line)>) -> Section {
        facts.retain(|(_, line)| line.iter().any(|span| !matches!(span, Span::Nothing)));
        Section::new(title, Body::Facts(facts))
    }

    pub(crate) fn text(title: &'static str, text: &str) -> Section {
        let end = text.floor_char_boundary(TEXT_MAX);
        let cut = if end < text.len() {
            "\n… truncated; download the file for the full text"
        } else {
            ""
        };
        Section::new(title, Body::Text(visible(&text[..end]) + cut))
    }

    pub(crate) fn note(title: &'static str, tone: &'static str, line: Line) -> Section {
        Section::new(title, Body::Notes(vec![Note::new(tone, line, Vec::new())]))
    }

    /// Builds a small table without filters. Columns whose heading ends in `~` are hidden on narrow screens.
    pub(crate) fn table(title: &'static str, headings: &[&'static str], rows: Vec<Row>) -> Section {
        let columns = headings.iter().map(|heading| Column::new(heading)).collect();
        Section::new(title, Body::Table(Box::new(Table::new(columns, rows, None))))
    }

    pub(crate) fn aside(self, aside: Line) -> Section {
        Section { aside, ..self }
    }

    pub(crate) fn command(self, command: &str) -> Section {
        Section {
            command: visible(command),
            ..self
        }
    }

    pub(crate) fn half(self) -> Section {
        Section { half: true, ..self }
    }

    pub(crate) fn id(&self) -> String {
        format!("s-{}", self.title.to_lowercase().replace(' ', "-"))
    }
}

#[derive(Debug)]
pub(crate) enum Body {
    Notes(Vec<Note>),
    Facts(Vec<(&'static str, Line)>),
    Figures(Vec<Figure>),
    Table(Box<Table>),
    Text(String),
    Form(Form),
    Plan(Box<Plan>),
    Editor(Box<Editor>),
    Tape(Vec<Turn>),
    Decision(Box<Decision>),
    Histories(Vec<History>),
    Day(Box<Chart>),
    Breakdown(Breakdown),
    Progress(Box<Progress>),
    Grid(Grid),
    Groups(Vec<Group>),
    Diagram(Diagram),
    Screens(Vec<Screen>),
    Secret(String, Option<Qr>),
}

/// A line of text followed by its action buttons.
#[derive(Debug)]
pub(crate) struct Note {
    pub(crate) tone: &'static str,
    pub(crate) line: Line,
    pub(crate) actions: Line,
}

impl Note {
    pub(crate) fn new(tone: &'static str, line: Line, actions: Line) -> Note {
        Note { tone, line, actions }
    }
}

#[derive(Debug)]
pub(crate) struct Figure {
    pub(crate) label: &'static str,
    pub(crate) to: &'static str,
    pub(crate) value: String,
    pub(crate) unit: String,
    pub(crate) bar: Bar,
}

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) columns: Vec<Column>,
    pub(crate) rows: Vec<Row>,
    pub(crate) filters: Option<Filters>,
}

impl Table {
    /// Builds a table. A last column of actions is left out if no row has one, as for a viewer.
    pub(crate) fn new(mut columns: Vec<Column>, rows: Vec<Row>, filters: Option<Filters>) -> Table {
        let mut last_cells = rows.iter().filter_map(|row| row.cells.last()).flatten();
        let is_blank = last_cells.all(|span| matches!(span, Span::Nothing));
        columns.pop_if(|last| is_blank && matches!(last.heading, "Action" | "Actions"));
        Table {
            columns,
            rows,
            filters,
        }
    }

    pub(crate) fn selects(&self) -> bool {
        self.filters
            .as_ref()
            .is_some_and(|filters| !filters.actions.is_empty())
    }
}

#[derive(Debug)]
pub(crate) struct Column {
    pub(crate) heading: &'static str,
    pub(crate) wide: bool,
    pub(crate) shown: bool,
    /// The URL that sorts by this column, or empty if the column is not sortable.
    pub(crate) sort: String,
    /// `ascending` or `descending` if the list is sorted by this column, otherwise empty.
    pub(crate) order: &'static str,
}

impl Column {
    pub(crate) fn new(heading: &'static str) -> Column {
        Column {
            heading: heading.trim_end_matches('~'),
            wide: heading.ends_with('~'),
            shown: true,
            sort: String::new(),
            order: "",
        }
    }
}

#[derive(Debug)]
pub(crate) struct Row {
    /// A stable key that preserves the row's selection and focus when other rows are added or removed.
    pub(crate) key: String,
    pub(crate) cells: Vec<Line>,
}

/// Builds a [`Row`] from a key and cells. Each cell is a list of spans.
macro_rules! row {
    ($key:expr; $($cell:expr),* $(,)?) => {
        $crate::view::Row { key: $key.to_string(), cells: vec![$(Vec::from($cell)),*] }
    };
}
pub(crate) use row;

#[derive(Debug)]
pub(crate) struct Form {
    pub(crate) to: String,
    pub(crate) lead: String,
    pub(crate) hidden: Params,
    pub(crate) fields: Vec<Field>,
    pub(crate) submit: Button,
    pub(crate) back: String,
    /// The CLI command with `{field}` placeholders, which the script fills in as the user types.
    pub(crate) pattern: String,
    /// Whether "Back" submits the form with the field `edit`, instead of opening `back`.
    pub(crate) edits: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) label: String,
    pub(crate) value: String,
    pub(crate) required: bool,
    pub(crate) multiline: bool,
    /// The choices, as (value, label). Empty for a free-text field.
    pub(crate) options: Vec<(String, String)>,
    /// The fields that an input schema adds before this JSON field.
    pub(crate) inputs: Vec<crate::actions::input::InputField>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Button {
    pub(crate) label: String,
    pub(crate) to: String,
    /// `main`, `danger`, or empty.
    pub(crate) style: &'static str,
    /// The reason why the button is disabled, or empty if it is enabled.
    pub(crate) off: String,
}

pub(crate) type Line = Vec<Span>;

#[derive(Clone, Debug)]
pub(crate) enum Span {
    Nothing,
    /// Styled text: CSS class and text.
    Text(&'static str, String),
    /// A link: CSS class, URL relative to the console's root, and text.
    Link(&'static str, String, String),
    /// A download link: URL relative to the console's root, file name, and text.
    Download(String, String, String),
    /// A status badge: colour class and text.
    State(&'static str, String),
    Time(u64),
    /// A time that links to a URL relative to the console's root.
    TimeLink(u64, String),
    Countdown(u64),
    Bar(Bar),
    Button(Button),
}

impl Span {
    /// Disables this button if `refused` is true, and shows `why` as the reason.
    pub(crate) fn off_if(mut self, refused: bool, why: &str) -> Span {
        if let Span::Button(button) = &mut self
            && refused
            && button.off.is_empty()
        {
            why.clone_into(&mut button.off);
        }
        self
    }

    pub(crate) fn when(self, shown: bool) -> Span {
        if shown { self } else { Span::Nothing }
    }
}

fn styled(class: &'static str, text: &str) -> Span {
    Span::Text(class, visible(text)).when(!text.is_empty())
}

pub(crate) fn text(text: impl AsRef<str>) -> Span {
    styled("", text.as_ref())
}

pub(crate) fn quiet(text: impl AsRef<str>) -> Span {
    styled("quiet", text.as_ref())
}

/// Formats a reason as muted text after a separator.
pub(crate) fn because(reason: impl AsRef<str>) -> Span {
    quiet(format!("· {}", reason.as_ref())).when(!reason.as_ref().is_empty())
}

pub(crate) fn strong(text: impl AsRef<str>) -> Span {
    styled("name", text.as_ref())
}

pub(crate) fn mono(text: impl AsRef<str>) -> Span {
    styled("mono", text.as_ref())
}

pub(crate) fn number(number: impl Into<u64>) -> Span {
    text(words::grouped(number.into()))
}

pub(crate) fn time(ms: u64) -> Span {
    Span::Time(ms).when(ms != 0)
}

/// Formats a journal actor, without the `operator/` prefix.
pub(crate) fn actor(actor: &str) -> Span {
    text(actor.strip_prefix("operator/").unwrap_or(actor))
}

pub(crate) fn link(to: impl Into<String>, text: &str) -> Span {
    Span::Link("", to.into(), visible(text))
}

/// Links to an item of a list. The link text is the item's name, or its short id if it has no name.
pub(crate) fn item(list: &str, id: &str, name: &str) -> Span {
    let (class, name) = if name.is_empty() {
        ("mono", words::short(id))
    } else {
        ("name", name)
    };
    Span::Link(class, format!("{list}/{id}"), visible(name)).when(!id.is_empty())
}

/// Formats an API state as a badge. Each state has the same colour on every page.
pub(crate) fn state(word: &str) -> Span {
    Span::State(tone(word), visible(&words::spaced(word)))
}

pub(crate) fn tone(state: &str) -> &'static str {
    match state {
        "online" | "succeeded" | "trusted" | "active" | "available" | "allowed" | "approved"
        | "completed" | "follower" | "signs" | "closed" | "changed" | "true" | "intact" | "ready"
        | "attested" | "stored" | "current" | "complete" | "working" | "ok" => "good",
        "leader" | "dispatched" | "running" | "leased" | "granted" | "busy" | "open" | "selecting"
        | "rolling" => "busy",
        "suspect"
        | "pending"
        | "pending_approval"
        | "awaiting_local_mediation"
        | "cancelling"
        | "draining"
        | "cordoned"
        | "candidate"
        | "learner"
        | "fenced"
        | "paused"
        | "awaiting_approval"
        | "stopping"
        | "unapproved"
        | "overdue"
        | "ahead"
        | "degraded"
        | "warning"
        | "unattested"
        | "behind"
        | "old"
        | "restoring"
        | "stopped"
        | "ending" => "warn",
        "offline" | "failed" | "timed_out" | "session_lost" | "revoked" | "quarantined" | "unreachable"
        | "refused" | "rejected" | "denied" | "false" | "broken" | "failing" | "blocked" | "missing"
        | "critical" | "stuck" | "conflict" | "lost" => "bad",
        _ => "idle",
    }
}
