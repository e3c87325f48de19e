//! Recognizes the format of each line. The format of the line before it is tried first.

use std::collections::HashMap;

use super::fields::{Fields, Meaning};
use super::pattern::{Pattern, pairs, unescaped};
use super::sorted::Entry;
use super::table::{ROW_LINES_MAX, Table};
use super::time::TimeReader;
use super::{LineError, json};

/// What has written a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gateway {
    /// nginx, Apache or Kong. Their lines look alike.
    NginxOrApache,
    /// nginx, with a format that the user has named.
    Nginx,
    /// Envoy, as text or as JSON.
    Envoy,
    /// Caddy.
    Caddy,
    /// Traefik, as text or as JSON.
    Traefik,
    /// HAProxy.
    Haproxy,
    /// An Application Load Balancer of AWS.
    Alb,
    /// Anything that writes JSON lines or CSV.
    Other,
}

/// Of two formats that fit one line, the first is right.
const TEXT_FORMATS: [(Gateway, &str); 10] = [
    (
        Gateway::Traefik,
        r#"$remote_addr $_ $remote_user [$start] "$request" $status $bytes "$http_referer" "$http_user_agent" $_ $router $server ${duration_ms}ms"#,
    ),
    // ingress-nginx.
    (
        Gateway::NginxOrApache,
        r#"$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent" $request_length $request_time [$proxy_upstream_name]"#,
    ),
    // The format `main` in the config that nginx comes with.
    (
        Gateway::NginxOrApache,
        r#"$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent" "$http_x_forwarded_for""#,
    ),
    // Apache's `vhost_combined`.
    (
        Gateway::NginxOrApache,
        r#"$host:$port $remote_addr $_ $remote_user [$start] "$request" $status $bytes "$http_referer" "$http_user_agent""#,
    ),
    (
        Gateway::NginxOrApache,
        r#"$remote_addr $_ $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent""#,
    ),
    (
        Gateway::NginxOrApache,
        r#"$remote_addr $_ $remote_user [$time_local] "$request" $status $body_bytes_sent"#,
    ),
    (
        Gateway::Haproxy,
        r#"$remote_addr:$port [$start] $frontend $backend $_/$_/$_/$_/$duration_ms $status $bytes $_ "$request""#,
    ),
    (
        Gateway::Alb,
        r#"$type $end $elb $remote_addr:$port $target $_ $_ $_ $status $_ $received_bytes $sent_bytes "$request" "$user_agent" $_ $_ $_ "$_" "$host" "$_" $_ $start "$actions""#,
    ),
    (
        Gateway::Envoy,
        r#"[$start] "$request" $status $flags $received $sent $duration_ms $_ "$x_forwarded_for" "$user_agent" "$x_request_id" "$authority" "$upstream_host""#,
    ),
    // Istio.
    (
        Gateway::Envoy,
        r#"[$start] "$request" $status $flags $_ $_ "$_" $received $sent $duration_ms $_ "$x_forwarded_for" "$user_agent" "$x_request_id" "$authority" "$upstream_host" $cluster $_ $_ $downstream_remote_address $_"#,
    ),
];

/// Names of fields, each with the usual name for what it has.
type Aliases = &'static [(&'static str, &'static str)];

/// For the JSON of each gateway: the fields that give it away.
const JSON_FORMATS: [(Gateway, [&str; 2], Aliases); 4] = [
    (Gateway::Caddy, ["\"ts\":", "\"resp_headers\":"], &[("ts", "end")]),
    (
        Gateway::Traefik,
        ["\"StartUTC\":", "\"Duration\":"],
        &[("StartUTC", "start"), ("Duration", "duration_ns"), ("DownstreamStatus", "status")],
    ),
    (Gateway::Envoy, ["\"start_time\":", "\"response_code\":"], &[("duration", "duration_ms")]),
    // Kong's plugins.
    (
        Gateway::Other,
        ["\"started_at\":", "\"latencies\":"],
        &[("latencies.request", "duration_ms")],
    ),
];

/// The most names of fields whose meaning is remembered, and the most bytes of one.
const NAMES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 256;

/// What a line is.
pub(super) enum Found {
    Request(Gateway, Entry<'static>),
    /// A blank line, a comment, a header, or a part of a row.
    Nothing,
    /// The last of so many lines in which a quote was not closed.
    Unclosed(u64),
}

struct TextFormat {
    gateway: Gateway,
    pattern: Pattern,
    meanings: Vec<Meaning>,
}

/// The meanings of the names that lines bring with them.
#[derive(Default)]
struct Names {
    aliases: Aliases,
    known: HashMap<Vec<u8>, Meaning>,
}

impl Names {
    fn put(&mut self, fields: &mut Fields, name: &[u8], value: &[u8]) {
        if name.len() > NAME_BYTES_MAX {
            return;
        }
        if let Some(meaning) = self.known.get(name) {
            return fields.put(meaning, value);
        }
        if self.known.len() == NAMES_MAX {
            self.known.clear();
        }
        let alias = self.aliases.iter().find(|(own, _)| own.as_bytes() == name);
        let meaning = fields.meaning(name, alias.map(|(_, alias)| *alias));
        fields.put(self.known.entry(name.to_vec()).or_insert(meaning), value);
    }
}

/// Reads the lines of one file.
pub(super) struct Format {
    texts: Vec<TextFormat>,
    /// Whether `texts` has only the user's format.
    is_given: bool,
    last_text: Option<usize>,
    names: Names,
    /// The gateway whose JSON this is, once a line has told.
    json: Option<Gateway>,
    /// The CSV since the last header, with the meanings of its columns.
    table: Option<(Table, Vec<Meaning>)>,
}

/// A line without what syslog or Kubernetes put before it: `Dec 27 08:58:57 lb1 haproxy[7]: `, or
/// `2026-12-27T08:58:57Z stdout F `.
fn without_prefix(line: &[u8]) -> &[u8] {
    for (at, bytes) in line.windows(3).enumerate() {
        match *bytes {
            [b'"' | b'{' | b',' | b';' | b'\t', ..] | [b' ', b'[', _] => break,
            [before, b':', b' '] if before != b':' => return &line[at + 3..],
            [b' ', b'F', b' '] if line[..at].ends_with(b" stdout") => return &line[at + 3..],
            _ => {}
        }
    }
    line
}

impl Format {
    pub(super) fn new(given: Option<&Pattern>, fields: &Fields) -> Self {
        let known = TEXT_FORMATS.iter().filter(|_| given.is_none());
        let known = known.filter_map(|(gateway, text)| Some((*gateway, text.parse().ok()?)));
        let all = given.map(|pattern| (Gateway::Nginx, pattern.clone())).into_iter().chain(known);
        let texts = all.map(|(gateway, mut pattern): (Gateway, Pattern)| {
            pattern.has_escapes = !matches!(gateway, Gateway::Envoy | Gateway::Haproxy);
            let meanings =
                pattern.names().map(|name| fields.meaning(name.as_bytes(), None)).collect();
            TextFormat { gateway, pattern, meanings }
        });
        let (texts, names) = (texts.collect(), Names::default());
        Self { texts, is_given: given.is_some(), last_text: None, names, json: None, table: None }
    }

    /// The lines at the end of the file that belong to no row.
    pub(super) fn unfinished_lines(&self) -> u64 {
        self.table.as_ref().map_or(0, |(table, _)| table.open_lines)
    }

    /// Reads a line into `fields`.
    pub(super) fn read(
        &mut self,
        line: &[u8],
        fields: &mut Fields,
        times: &mut TimeReader,
    ) -> Result<Found, LineError> {
        let text = line.trim_ascii();
        let is_comment =
            text.starts_with(b"#") && !text.starts_with(b"#,") && !text.starts_with(b"#;");
        let is_for_excel = text.len() <= 5 && text.starts_with(b"sep=");
        if self.unfinished_lines() == 0 && (text.is_empty() || is_comment || is_for_excel) {
            return Ok(Found::Nothing);
        }
        if self.is_given {
            return self
                .read_text(text, fields, times)
                .or_else(|_| self.read_text(without_prefix(text), fields, times));
        }
        let found = match (&self.table, without_prefix(text)) {
            (Some(_), _) => self.read_row(line, fields, times),
            (None, text @ [b'{', ..]) => return self.read_json(text, fields, times),
            (None, text) => self.read_text(text, fields, times),
        };
        match found {
            Err(_) if self.last_text.is_none() && self.read_header(line, fields) => {
                Ok(Found::Nothing)
            }
            found => found,
        }
    }

    fn read_text(
        &mut self,
        line: &[u8],
        fields: &mut Fields,
        times: &mut TimeReader,
    ) -> Result<Found, LineError> {
        let mut first_error = None;
        for place in self.last_text.into_iter().chain(0..self.texts.len()) {
            let TextFormat { gateway, pattern, meanings } = &self.texts[place];
            let plain = |value| if pattern.has_escapes { unescaped(value) } else { value.into() };
            fields.clear();
            let put = |variable: usize, value| {
                if !meanings[variable].is_empty() {
                    fields.put(&meanings[variable], &plain(value));
                }
            };
            let Some(rest) = pattern.split(line, put) else { continue };
            pairs(rest, pattern.has_escapes, |name, value| {
                self.names.put(fields, name, &plain(value))
            });
            match fields
                .finish(times, !self.is_given || pattern.names().any(|name| name == "request"))
            {
                Ok(entry) => {
                    self.last_text = Some(place);
                    return Ok(Found::Request(*gateway, entry));
                }
                Err(error @ LineError::Request) => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or(LineError::Format))
    }

    fn read_json(
        &mut self,
        line: &[u8],
        fields: &mut Fields,
        times: &mut TimeReader,
    ) -> Result<Found, LineError> {
        let has = |mark: &&str| memchr::memmem::find(line, mark.as_bytes()).is_some();
        if self.json.is_none()
            && let Some((gateway, _, aliases)) =
                JSON_FORMATS.iter().find(|(_, marks, _)| marks.iter().all(has))
        {
            (self.json, self.names) = (Some(*gateway), Names { aliases, ..Names::default() });
        }
        fields.clear();
        json::split(line, &mut |name, value| self.names.put(fields, name, value))?;
        // Gateways write their own messages between the requests.
        let is_message = ["\"level\":", "\"msg\":"].iter().all(has);
        let entry = fields.finish(times, self.json.is_some() || is_message)?;
        Ok(Found::Request(self.json.unwrap_or(Gateway::Other), entry))
    }

    /// Takes a line for the header of CSV, if one of its cells names a time.
    fn read_header(&mut self, line: &[u8], fields: &Fields) -> bool {
        let mut table = Table::new(line);
        let cells = table.add(line).into_iter().flatten();
        let meanings: Vec<Meaning> = cells.map(|name| fields.meaning(name, None)).collect();
        let is_header = meanings.iter().any(Meaning::is_time);
        if is_header {
            self.table = Some((table, meanings));
        }
        is_header
    }

    fn read_row(
        &mut self,
        line: &[u8],
        fields: &mut Fields,
        times: &mut TimeReader,
    ) -> Result<Found, LineError> {
        let (table, meanings) = self.table.as_mut().ok_or(LineError::Format)?;
        fields.clear();
        let put = |(place, cell): (usize, &[u8])| {
            meanings.get(place).inspect(|meaning| fields.put(meaning, cell));
            (place + 1, !cell.trim_ascii().is_empty())
        };
        let filled = table
            .add(line)
            .map(|cells| cells.enumerate().map(put).filter(|(_, is_filled)| *is_filled).last());
        match filled {
            None if table.open_lines < ROW_LINES_MAX => Ok(Found::Nothing),
            None => {
                table.reset();
                Ok(Found::Unclosed(ROW_LINES_MAX))
            }
            Some(None) => Ok(Found::Nothing),
            Some(Some((count, _))) if count > meanings.len() => Err(LineError::Cells),
            Some(Some(_)) => Ok(Found::Request(Gateway::Other, fields.finish(times, false)?)),
        }
    }
}
