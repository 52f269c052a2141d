//! [`Elements`] follows the open elements of a page, to find the [`Style`] of its text. Style sheets are not read.
//!
//! Invariant: the time for one tag is bounded, however deep the elements are nested.

use super::markup::{Tag, is_in};

/// Elements that have no content and no end tag.
const VOID: &str = "area base br col embed hr img input link meta param source track wbr";
/// Elements whose start ends an open paragraph.
const BLOCKS: &str = "p div ul ol menu dl li dt dd h1 h2 h3 h4 h5 h6 pre blockquote table figure hr section article \
                      aside header footer nav main form address details fieldset";
/// How many of the innermost open elements are searched for the one that a tag ends.
const SEARCH_MAX: usize = 64;

/// How text is shown. An element has the highest style of its own and its ancestors'.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Style {
    #[default]
    Plain,
    Inserted,
    Deleted,
    /// Not shown, but a table cell keeps its place.
    Invisible,
    Hidden,
    /// Not text of the page: a drawing or a template.
    Foreign,
}

impl Style {
    fn of(tag: &Tag<'_>) -> Style {
        let css = tag.attribute("style").unwrap_or_default().to_ascii_lowercase();
        let has = |properties: &str, values: &str| {
            let mut rules = css.split(';').filter_map(|rule| rule.split_once(':'));
            rules.any(|(key, value)| {
                is_in(properties, key.trim())
                    && value
                        .split([' ', '\t', '\r', '\n', '!'])
                        .any(|word| is_in(values, word))
            })
        };
        // A reader can expand `until-found` content.
        let is_hidden = tag
            .attribute("hidden")
            .is_some_and(|value| value != "until-found");
        match tag.name.as_str() {
            // A page that hides all of itself has a script that shows it.
            "html" | "body" => Style::Plain,
            "svg" | "template" => Style::Foreign,
            "datalist" => Style::Hidden,
            "dialog" if tag.attribute("open").is_none() => Style::Hidden,
            _ if is_hidden || has("display", "none") => Style::Hidden,
            _ if has("visibility", "hidden collapse") => Style::Invisible,
            "del" | "s" | "strike" => Style::Deleted,
            _ if has("text-decoration text-decoration-line", "line-through") => Style::Deleted,
            "ins" => Style::Inserted,
            _ => Style::Plain,
        }
    }
}

/// The names and styles of the open elements, outermost first.
#[derive(Default)]
pub(super) struct Elements(Vec<(String, Style)>);

impl Elements {
    /// The style of text at the current position.
    pub(super) fn style(&self) -> Style {
        self.0.last().map_or(Style::Plain, |(_, style)| *style)
    }

    /// Opens or closes the tag's element, and returns that element's style.
    pub(super) fn follow(&mut self, tag: &Tag<'_>) -> Style {
        let name = tag.name.as_str();
        if tag.is_end {
            let scope = if is_in("template svg", name) {
                ""
            } else {
                "table template"
            };
            return self.close(name, scope).unwrap_or(self.style());
        }
        // HTML allows these end tags to be left out.
        if is_in(BLOCKS, name) {
            self.close("p", "table template button");
        }
        let implied: &[&str] = match name {
            "li" | "option" | "a" => &[name],
            "optgroup" => &["option", "optgroup"],
            "dt" | "dd" => &["dt dd"],
            "td" | "th" => &["td th"],
            "tr" => &["td th caption colgroup", "tr"],
            "thead" | "tbody" | "tfoot" => &["td th caption colgroup", "tr", "thead tbody tfoot"],
            _ => &[],
        };
        let scope = if is_in("li dt dd", name) {
            "table template ul ol menu dl"
        } else {
            "table template"
        };
        for names in implied {
            self.close(names, scope);
        }
        let style = Style::of(tag).max(self.style());
        if !tag.is_empty && !is_in(VOID, name) {
            self.0.push((name.to_owned(), style));
        }
        style
    }

    /// Closes the innermost of `names` and the elements in it, unless one of those is in `scope`.
    fn close(&mut self, names: &str, scope: &str) -> Option<Style> {
        let mut open = self.0.iter().enumerate().rev().take(SEARCH_MAX);
        let (at, (name, _)) = open.find(|(_, (name, _))| is_in(names, name) || is_in(scope, name))?;
        is_in(names, name)
            .then(|| self.0.drain(at..).next())?
            .map(|(_, style)| style)
    }
}
