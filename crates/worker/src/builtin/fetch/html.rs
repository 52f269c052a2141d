//! Converts HTML to readable text in one pass, without building a tree. Headings, lists, table rows and links are kept.
//!
//! Invariants: any input gives some text, in time proportional to its length; the text has no control characters other
//! than newlines and tabs; deleted and inserted text is marked; a note reports text that was left out.

use super::markup::{self, Tag, Token, Tokens, starts_with};
use super::style::{Elements, Style};
use crate::builtin::url::Url;

/// Elements that have an empty line before and after them.
const PARAGRAPHS: &str = "p title h1 h2 h3 h4 h5 h6 pre blockquote table dl figure hr";
/// Elements that have their own lines.
const LINES: &str = "div li tr dt dd caption figcaption section article aside header footer nav main form address \
                     details summary option fieldset";
/// The deepest indentation of a list, in levels.
const DEPTH_MAX: usize = 8;
/// Spans are followed in this many columns of a table.
const COLUMNS_MAX: usize = 256;
/// The lines of a table cell up to this size in bytes are joined. A larger cell is probably part of the page's layout.
const CELL_MAX: usize = 500;

/// Whether a response is HTML. `content_type` is in lower case; if it is empty, the start of `text` decides.
pub(super) fn is_html(content_type: &str, text: &str) -> bool {
    let begins = |prefix: &&str| starts_with(text.trim_start(), prefix);
    content_type.contains("html")
        || (content_type.is_empty() && ["<!doctype html", "<html"].iter().any(begins))
}

/// Converts a page that came from `base`. Stops soon after the text has grown beyond `most` bytes.
pub(super) fn to_text(html: &str, base: &Url, most: usize, notes: &mut Vec<String>) -> String {
    let mut page = Page {
        base: base.clone(),
        text: String::new(),
        newlines: 0,
        space: false,
        marker: String::new(),
        lists: Vec::new(),
        link: None,
        cell: None,
        tables: vec![Table::default()],
        style: Style::Plain,
        marked: Style::Plain,
        is_preformatted: false,
    };
    let (mut tokens, mut elements, mut has_hidden) = (Tokens::new(html), Elements::default(), false);
    while page.text.len() <= most
        && let Some(token) = tokens.next()
    {
        match token {
            Token::Text(words) => {
                page.style = elements.style();
                has_hidden |=
                    matches!(page.style, Style::Invisible | Style::Hidden) && !words.trim().is_empty();
                page.write(&words);
            }
            Token::Tag(tag) => {
                page.style = elements.follow(&tag);
                if page.style < Style::Hidden {
                    page.element(&tag);
                }
            }
        }
    }
    if has_hidden {
        notes.push("text that the page hides was left out".to_owned());
    }
    let is_foreign = elements.style() == Style::Foreign;
    if let Some(construct) = tokens
        .unclosed
        .or(is_foreign.then(|| "<svg> or <template>".to_owned()))
    {
        notes.push(format!(
            "the rest of the page was skipped, because it is inside an unclosed {construct}"
        ));
    }
    page.end_mark();
    page.end_link();
    page.text.truncate(page.text.trim_end().len());
    page.text
}

/// The text so far, and the separators that the next visible character needs.
struct Page {
    base: Url,
    text: String,
    newlines: usize,
    space: bool,
    /// The marker of a heading, list item or table cell.
    marker: String,
    /// For each open list, the number of its next item, or `None` if it is not numbered.
    lists: Vec<Option<usize>>,
    /// The open link's target, and where its text starts.
    link: Option<(String, usize)>,
    /// Where the text of the current row's last cell starts.
    cell: Option<usize>,
    /// The open tables, after one for cells outside of any table.
    tables: Vec<Table>,
    /// The style of the words being written, and that of the mark that is open in the text.
    style: Style,
    marked: Style,
    is_preformatted: bool,
}

#[derive(Default)]
struct Table {
    row: usize,
    /// The first column after the row's last cell, and the number of columns that the row's text has.
    column: usize,
    written: usize,
    /// For each column, the first row that no cell from above spans.
    free_from: Vec<usize>,
}

impl Table {
    /// Places the row's next cell, and returns its column.
    fn place(&mut self, cell: &Tag<'_>) -> usize {
        let span = |name| cell.attribute(name)?.trim().parse::<u16>().ok().map(usize::from);
        let spanned = self.free_from.iter().skip(self.column);
        let column = self.column + spanned.take_while(|row| **row > self.row).count();
        self.column = (column + span("colspan").unwrap_or(1).max(1)).min(COLUMNS_MAX);
        // A span of 0 reaches to the end of the row group.
        let end = span("rowspan").map_or(0, |rows| if rows == 0 { usize::MAX } else { self.row + rows });
        self.free_from.resize(self.free_from.len().max(self.column), 0);
        for row in &mut self.free_from[column..self.column] {
            *row = end.max(*row);
        }
        column
    }
}

impl Page {
    fn write(&mut self, words: &str) {
        if self.style >= Style::Invisible {
            self.space |= self.style == Style::Invisible;
            return;
        }
        for symbol in words.chars() {
            if symbol == '\n' && self.is_preformatted {
                self.newlines += usize::from(self.newlines < 2);
            } else if symbol.is_whitespace() && !self.is_preformatted {
                self.space = true;
            } else if (!symbol.is_control() && symbol != '\u{ad}') || symbol == '\t' {
                // Generators wrap a cell's text in `<p>` or `<div>`, which must not break the row.
                if self.cell == Some(self.text.len()) {
                    self.newlines = 0;
                }
                if self.newlines > 0 || self.style != self.marked {
                    self.end_mark();
                }
                if !self.text.is_empty() {
                    let is_spaced = self.space && self.newlines == 0;
                    self.text
                        .push_str(if is_spaced { " " } else { &"\n\n"[..self.newlines] });
                }
                self.text.push_str(&self.marker);
                match (self.style, std::mem::replace(&mut self.marked, self.style)) {
                    (Style::Deleted, Style::Plain) => self.text.push_str("[deleted: "),
                    (Style::Inserted, Style::Plain) => self.text.push_str("[inserted: "),
                    _ => {}
                }
                if symbol == '|' && self.cell.is_some() {
                    self.text.push('\\');
                }
                self.text.push(symbol);
                self.marker.clear();
                (self.newlines, self.space) = (0, false);
            }
        }
    }

    fn end_mark(&mut self) {
        if std::mem::take(&mut self.marked) != Style::Plain {
            self.text.push(']');
        }
    }

    fn element(&mut self, tag: &Tag<'_>) {
        let name = tag.name.as_str();
        let is_in = |names: &str| markup::is_in(names, name);
        if is_in("tr table") && self.cell.is_some() {
            self.end_cell();
            self.newlines = 1;
        }
        let is_nested = self.tables.len() > 1;
        match (name, tag.is_end, self.tables.last_mut()) {
            ("table", false, _) if !tag.is_empty => self.tables.push(Table::default()),
            ("table", true, _) if is_nested => drop(self.tables.pop()),
            ("tr", false, Some(table)) => (table.row, table.column) = (table.row + 1, 0),
            ("thead" | "tbody" | "tfoot", _, Some(table)) => table.free_from.clear(),
            _ => {}
        }
        let is_list = is_in("ul ol menu");
        if is_list && tag.is_end {
            self.lists.pop();
        }
        if is_in(PARAGRAPHS) || is_in(LINES) || is_list {
            let is_paragraph = (is_in(PARAGRAPHS) || is_list) && self.lists.is_empty();
            self.newlines = self.newlines.max(1 + usize::from(is_paragraph));
        }
        match (name, tag.is_end) {
            ("br", _) => self.newlines += usize::from(self.newlines < 2),
            ("pre" | "ul" | "menu" | "ol", _) if tag.is_empty => {}
            ("pre", _) => self.is_preformatted = !tag.is_end,
            ("ul" | "menu", false) => self.lists.push(None),
            ("ol", false) => {
                let start = tag.attribute("start").and_then(|start| start.parse::<u16>().ok());
                self.lists.push(Some(start.map_or(1, usize::from)));
            }
            ("li", false) => self.begin_item(tag.attribute("value").and_then(|it| it.parse().ok())),
            ("option", false) if tag.attribute("selected").is_some() => self.write("[selected] "),
            ("h1" | "h2" | "h3" | "h4" | "h5" | "h6", false) => {
                self.marker = "#".repeat(usize::from(name.as_bytes()[1] - b'0')) + " ";
            }
            ("li" | "tr" | "h1" | "h2" | "h3" | "h4" | "h5" | "h6", _) => self.marker.clear(),
            ("td" | "th", false) => self.begin_cell(tag),
            ("button" | "select" | "textarea", _) => self.space = true,
            // Without a mark, 10<sup>6</sup> would read as 106.
            ("sup", false) => self.write("^"),
            ("sub", false) if self.text.ends_with(|c: char| c.is_ascii_digit()) => self.write("_"),
            ("img", false) => self.write(&format!(" {} ", tag.attribute("alt").unwrap_or_default())),
            ("a", _) => {
                self.end_link();
                self.link = tag.attribute("href").map(|href| (href, self.text.len()));
            }
            ("base", false) => {
                if let Some(Ok(base)) = tag.attribute("href").map(|href| self.base.join(&href)) {
                    self.base = base;
                }
            }
            _ => {}
        }
    }

    /// Joins the lines of the row's last cell. Returns whether there was one, and it is on a single line now.
    fn end_cell(&mut self) -> bool {
        let is_short =
            |start: &usize| self.text.len() - start <= CELL_MAX || !self.text[*start..].contains('\n');
        let Some(start) = self.cell.take().filter(is_short) else {
            return false;
        };
        let cell = self.text.split_off(start);
        self.text.push_str(&cell.replace("\n\n", " ").replace('\n', " "));
        true
    }

    /// Starts a cell in its column. Columns that other cells span are written as empty cells.
    fn begin_cell(&mut self, tag: &Tag<'_>) {
        self.end_mark();
        let is_on_line = self.end_cell();
        let Some(table) = self.tables.last_mut() else {
            return;
        };
        let column = table.place(tag);
        if is_on_line {
            self.newlines = 0;
        } else {
            // After a long cell or a nested table, the row continues on a new line.
            (table.written, self.newlines) = (0, self.newlines.max(1));
        }
        let bars = (column + 1).saturating_sub(table.written).max(1);
        (table.written, self.space, self.style) = (column + 1, true, Style::Plain);
        self.write(&"| ".repeat(bars));
        self.cell = Some(self.text.len());
    }

    fn begin_item(&mut self, value: Option<u16>) {
        let indent = "  ".repeat(self.lists.len().clamp(1, DEPTH_MAX) - 1);
        self.marker = match self.lists.last_mut() {
            Some(Some(number)) => {
                *number = value.map_or(*number, usize::from) + 1;
                format!("{indent}{}. ", *number - 1)
            }
            _ => format!("{indent}- "),
        };
    }

    /// Writes the target of the open link, unless the link has no text, stays on the page or is not a web address.
    fn end_link(&mut self) {
        if let Some((href, start)) = self.link.take()
            && self.text.len() > start
            && !href.starts_with('#')
            && let Ok(url) = self.base.join(&href)
        {
            self.text.push_str(&format!(" ({url})"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin::url::tests::random_texts;

    fn text(html: &str) -> String {
        noted(html).0
    }

    fn noted(html: &str) -> (String, String) {
        let (base, mut notes) = (Url::parse("https://a.test/docs/page").unwrap(), Vec::new());
        (to_text(html, &base, 10_000, &mut notes), notes.concat())
    }

    #[test]
    fn deleted_and_inserted_text_is_marked() {
        for (html, expected) in [
            (
                "Price <del>20</del><ins>15</ins> EUR",
                "Price [deleted: 20][inserted: 15] EUR",
            ),
            ("<STRIKE>2<b>0</b> </strike>15", "[deleted: 20] 15"),
            (
                "<b style='Text-Decoration: red line-through'>20</b>15",
                "[deleted: 20]15",
            ),
            ("<del><p>a<li>b</del>c", "[deleted: a]\n- [deleted: b]c"),
            (
                "<tr style=text-decoration:line-through><td>a<td>b<tr><td>c",
                "| [deleted: a] | [deleted: b]\n| c",
            ),
        ] {
            assert_eq!(noted(html), (expected.to_owned(), String::new()));
        }
    }

    #[test]
    fn hidden_text_is_left_out_and_reported() {
        for (html, expected) in [
            (
                "<s>in stock</s> <span hidden>sold out</span>",
                "[deleted: in stock]",
            ),
            (
                "a<div style='DISPLAY : none!important'><div>x</div><a href=/>x</a></div>b",
                "ab",
            ),
            ("<p hidden>x<p>a<ul><li hidden>x<ul><li>x</ul><li>b", "a\n\n- b"),
            (
                "<body hidden><input hidden><img hidden alt=x><i hidden/>a<dialog>x</dialog>",
                "a",
            ),
            (
                "<table><tr hidden><td>x<tr><td style=visibility:hidden>x<td>a</table>b",
                "| | a\n\nb",
            ),
        ] {
            let note = "text that the page hides was left out";
            assert_eq!(noted(html), (expected.to_owned(), note.to_owned()));
        }
    }

    #[test]
    fn self_closing_elements_are_empty_and_a_skipped_remainder_is_reported() {
        for html in [
            "<script src=\"a.js\"/><style/><iframe/><template/>a<script>x</script><![CDATA[<b]]>",
            "<script src='a.js'/>x</script><script src=/a/>x</scripts></script>a&lt;b",
            "<svg><svg></svg>x<style/></svg><template><template></template>x</template>a&lt;b",
        ] {
            assert_eq!(noted(html), ("a<b".to_owned(), String::new()), "{html}");
        }
        for start in ["<script>", "<!--", "<a href='>", "<svg>", "<![CDATA["] {
            let (text, note) = noted(&format!("a{start}<p>b"));
            assert!(
                text == "a" && note.contains("rest of the page was skipped"),
                "{start}"
            );
        }
    }

    #[test]
    fn table_cells_stay_in_their_columns() {
        for (rows, expected) in [
            ("<td rowspan=2>a<td>b<tr><td>c<tr><td>d", "| a | b\n| | c\n| d"),
            (
                "<td>a<td colspan=2 rowspan=2>b<td>c<tr><td>d<td>e",
                "| a | b | | c\n| d | | | e",
            ),
            (
                "<td rowspan=0>a<tr><td>b<tbody><tr><td colspan=999>c",
                "| a\n| | b\n| c",
            ),
            ("<td>a<br>b<p>c|d<td>e<br>f", "| a b c\\|d | e f"),
            (
                "<td rowspan=2><table><tr><td>a</table><td>b<tr><td>c",
                "|\n\n| a\n\n| | b\n| | c",
            ),
        ] {
            assert_eq!(text(&format!("<table><tr>{rows}</table>")), expected);
        }
    }

    #[test]
    fn html_becomes_text_with_headings_lists_tables_and_links() {
        let html = "<!DOCTYPE html><title>Tea</title><style>p{}</style><SCRIPT>if(a<b)x='</p>'</Script >\r\n\
            <h2 title='a>b'>Green  <b>tea</b></h2><!-- <p>no --><p>1 < 2 &amp;&amp; &#x4B;&ouml;ln&nbsp;&yuml; &#150; \
            R&D &nope;<br>See <A HREF=../x?a=1&amp;b=2>this</a>, <a href='javascript:go()'>that</a>.<svg/>\
            <ol><li><p>one<ul><li>inner</ul><li><img alt=two></ol>\
            <table><tr><th>a<th>b<tr><td><td>2</table><pre>x\n  y</pre>end<a href=\"cut";
        let expected = "Tea\n\n## Green tea\n\n1 < 2 && Köln ÿ – R&D &nope;\n\
            See this (https://a.test/x?a=1&b=2), that.\n\n1. one\n  - inner\n2. two\n\n| a | b\n| | 2\n\nx\n  y\n\nend";
        assert_eq!(text(html), expected);
    }

    #[test]
    fn paragraphs_in_cells_do_not_break_table_rows() {
        let html = "<table><tr><th><p>a</p></th>\n<th><div>b</div></th></tr>\n<tr><td><p>1</p><td></tr>\
            <tr><td><td><p>2</p></table>end";
        assert_eq!(text(html), "| a | b\n| 1 |\n| | 2\n\nend");
    }

    #[test]
    fn html_keeps_numbers_and_words_apart() {
        let html = "<ol start=3><li>10<sup>6</sup> &mu;s<li><button>Go</button><button>Stop</button></ol>";
        assert_eq!(text(html), "3. 10^6 μs\n4. Go Stop");
        let html = "<ol><li value=9>&notin;<li>b</ol><select><option>10<option selected>20</select>";
        assert_eq!(text(html), "9. ∉\n10. b\n\n10\n[selected] 20");
    }

    #[test]
    fn html_links_cannot_make_the_text_grow_without_limit() {
        let html = format!("<base href=/{}/>{}", "x".repeat(3000), "<a href=y>z".repeat(1000));
        assert!((10_000..20_000).contains(&text(&html).len()));
    }

    #[test]
    fn any_html_gives_text_without_control_characters() {
        let pieces = "<,>,</,/>,<a href=,<pre>,<li>,<ol>,</ol>,<h1>,<td>,<br>,<!--,-->,<svg,=,\",',&,&#,27;,;,ü, ,\n,\
                      \u{1b},\u{a0},word,<img alt=,</a>,<del>,</del>,<ins>,<p hidden>,<tr>,<table>,\
                      </table>,<td rowspan=2 colspan=255>,<style/>,<![CDATA[";
        for html in random_texts(&pieces.split(',').collect::<Vec<_>>(), 3000) {
            let plain = text(&html);
            assert!(!plain.contains(|c: char| c.is_control() && c != '\n'), "{html:?}");
            assert!(!plain.contains("\n\n\n"), "{html:?}");
            assert_eq!(text(&format!("<script>{html}</script>")), "");
            let escaped = html.replace('&', "&amp;").replace('<', "&lt;");
            let words = html.replace('\u{1b}', "");
            assert!(
                text(&escaped).split_whitespace().eq(words.split_whitespace()),
                "{html:?}"
            );
        }
    }
}
