//! Reads YAML and JSON as kubectl does. The parser's events are used instead of serde, which would hide quotes and repeated keys.

use std::collections::{HashMap, HashSet};

use serde::de::IgnoredAny;
use serde_saphyr::granit_parser::{Event, Options, Parser, ScalarStyle, StrInput, Tag};

use super::tree::{DEPTH_MAX, Entry, Node, SyntaxError, Value};

/// How many bytes the aliases of a file may copy. A few lines of nested aliases could otherwise fill the memory.
const COPIES_MAX: usize = 64 << 20;

/// Reads the documents of a file, up to the first error.
pub(super) fn parse(text: &str) -> (Vec<Node>, Option<SyntaxError>) {
    let mut documents = Vec::new();
    let parts = split_json(text).unwrap_or_else(|| vec![(0, text.to_owned())]);
    let outcome = parts.iter().try_for_each(|(lines_before, part)| {
        Reader::new(part, *lines_before).read_documents(&mut documents)
    });
    (documents, outcome.err())
}

/// Splits a stream of JSON values, as jq prints it, into texts that are valid YAML. Each comes with the number of lines before it.
/// `None` if the text is not JSON.
fn split_json(text: &str) -> Option<Vec<(usize, String)>> {
    if !text.trim_start().starts_with(['{', '[']) {
        return None;
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let (mut parts, mut start, mut lines) = (Vec::new(), 0, 0);
    while let Some(value) = values.next() {
        value.ok()?;
        let part = &text[start..values.byte_offset()];
        // In valid JSON, a tab can only be white space.
        parts.push((lines, part.replace('\t', " ")));
        lines += part.matches('\n').count();
        start = values.byte_offset();
    }
    Some(parts)
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    lines_before: usize,
    /// The line of the last event.
    line: usize,
    anchors: HashMap<usize, Node>,
    copied: usize,
}

impl<'a> Reader<'a> {
    fn new(text: &'a str, lines_before: usize) -> Self {
        let mut options = Options::default();
        options.set_emit_comments(false);
        Self {
            parser: Parser::new_from_str_with_options(text, options),
            lines_before,
            line: 1,
            anchors: HashMap::new(),
            copied: 0,
        }
    }

    fn error(&self, message: impl Into<String>) -> SyntaxError {
        SyntaxError {
            line: self.line,
            message: message.into(),
        }
    }

    fn next_event(&mut self) -> Result<Event<'a>, SyntaxError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => {
                self.line = self.lines_before + span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                self.line = self.lines_before + error.marker().line();
                Err(self.error(error.info()))
            }
            None => Ok(Event::stream_end()),
        }
    }

    fn read_documents(&mut self, documents: &mut Vec<Node>) -> Result<(), SyntaxError> {
        loop {
            match self.next_event()? {
                Event::StreamEnd { .. } => return Ok(()),
                event if event.is_node() => documents.push(self.read_node(event, 0)?),
                _ => {}
            }
        }
    }

    /// Reads the node that begins with `event`.
    fn read_node(&mut self, event: Event<'a>, depth: usize) -> Result<Node, SyntaxError> {
        let line = self.line;
        if depth > DEPTH_MAX {
            return Err(self.error("the document is nested too deeply"));
        }
        let (value, anchor) = match event {
            Event::Alias { anchor_id, .. } => return self.copy(anchor_id, depth),
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => (scalar(value.into_owned(), style, tag.as_deref()), anchor_id),
            Event::SequenceStart { anchor_id, .. } => (self.read_list(depth + 1)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.read_map(depth + 1)?, anchor_id),
            _ => return Err(self.error("a value is missing")),
        };
        let node = Node { line, value };
        if anchor != 0 {
            self.count_copy(measure(&node).0)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn copy(&mut self, anchor: usize, depth: usize) -> Result<Node, SyntaxError> {
        let node = self.anchors.get(&anchor).cloned();
        let node = node.ok_or_else(|| self.error("an alias is inside its own anchor"))?;
        let (bytes, height) = measure(&node);
        if depth + height > DEPTH_MAX {
            return Err(self.error("the document is nested too deeply"));
        }
        self.count_copy(bytes).map(|()| node)
    }

    fn count_copy(&mut self, bytes: usize) -> Result<(), SyntaxError> {
        self.copied += bytes;
        match self.copied > COPIES_MAX {
            true => Err(self.error("its aliases expand to too much data")),
            false => Ok(()),
        }
    }

    fn read_list(&mut self, depth: usize) -> Result<Value, SyntaxError> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                Event::SequenceEnd { .. } => return Ok(Value::List(items)),
                event => items.push(self.read_node(event, depth)?),
            }
        }
    }

    /// A key after `<<` replaces the merged one. If it comes before, kubectl takes the merged value and kustomize the other, so both
    /// entries are kept, to be reported as a repeated key.
    fn read_map(&mut self, depth: usize) -> Result<Value, SyntaxError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut merged = HashSet::new();
        loop {
            let event = self.next_event()?;
            if matches!(event, Event::MappingEnd { .. }) {
                return Ok(Value::Map(entries));
            }
            let is_merge = matches!(event.scalar(), Some(("<<", ScalarStyle::Plain { .. })));
            let line = self.line;
            let key = self.read_node(event, depth)?;
            let key = key.text().map(str::to_owned).ok_or_else(|| SyntaxError {
                line,
                message: "a key must be a text, not a list or a map".to_owned(),
            })?;
            let event = self.next_event()?;
            let node = self.read_node(event, depth)?;
            if !is_merge {
                if merged.remove(&key) {
                    entries.retain(|entry| entry.key != key);
                }
                entries.push(Entry { key, line, node });
                continue;
            }
            let sources = match node.value {
                Value::List(items) => items,
                _ => vec![node],
            };
            for source in sources {
                let Value::Map(more) = source.value else {
                    return Err(self.error("<< needs a map, or a list of maps"));
                };
                let is_new = |entry: &Entry| merged.insert(entry.key.clone());
                entries.extend(more.into_iter().filter(is_new));
            }
        }
    }
}

/// Roughly how many bytes a node takes, and how deep it is nested.
fn measure(node: &Node) -> (usize, usize) {
    let items = node.items().iter().map(|item| (0, item));
    let entries = node.entries().iter().map(|e| (e.key.len(), &e.node));
    let own = size_of::<Entry>() + node.text().map_or(0, str::len);
    items
        .chain(entries)
        .fold((own, 0), |(bytes, height), (key, child)| {
            let (more, below) = measure(child);
            (bytes + key + more, height.max(below + 1))
        })
}

/// Gives a scalar the type that it has for Kubernetes, which follows YAML 1.1 except for dates and numbers in base 60.
fn scalar(text: String, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    let is_text = match tag {
        Some(tag) => !matches!(tag.core_suffix(), Some("int" | "float" | "bool" | "null")),
        None => !matches!(style, ScalarStyle::Plain { .. }),
    };
    match text.as_str() {
        _ if is_text => Value::Text(text),
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" | "n"
        | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Value::Truth(text)
        }
        plain if is_number(plain) => Value::Number(text),
        _ => Value::Text(text),
    }
}

fn is_number(text: &str) -> bool {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if matches!(unsigned, ".inf" | ".Inf" | ".INF") || matches!(text, ".nan" | ".NaN" | ".NAN") {
        return true;
    }
    if !unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return false;
    }
    let digits = unsigned.replace('_', "").to_ascii_lowercase();
    let has_base = |(prefix, radix): (&str, u32)| {
        let rest = digits.strip_prefix(prefix);
        rest.is_some_and(|rest| u64::from_str_radix(rest, radix).is_ok())
    };
    [("0x", 16), ("0o", 8), ("0b", 2)].into_iter().any(has_base)
        || digits.parse::<f64>().is_ok_and(f64::is_finite)
}
