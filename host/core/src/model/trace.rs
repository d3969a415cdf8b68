//! The [W3C trace context](https://www.w3.org/TR/trace-context/) that is stored with Events and messages.

use std::fmt;

/// Position of a span in a trace. Displays as the value of a `traceparent` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext {
    /// Identifies the trace. Never all zeros.
    pub trace_id: [u8; 16],
    /// Identifies the span. Never all zeros.
    pub span_id: [u8; 8],
    /// Whether the trace is recorded.
    pub sampled: bool,
}

impl TraceContext {
    /// Parses a `traceparent` header. Returns `None` if it is malformed.
    pub fn parse(header: &str) -> Option<Self> {
        let mut fields = header.split('-');
        let version = parse_hex(fields.next()?, 2)?;
        let trace_id = parse_hex(fields.next()?, 32)?;
        let span_id = u64::try_from(parse_hex(fields.next()?, 16)?).ok()?;
        let flags = parse_hex(fields.next()?, 2)?;
        // Later versions may append fields.
        if version == 0xff || (version == 0 && fields.next().is_some()) || trace_id == 0 || span_id == 0 {
            return None;
        }
        Some(Self { trace_id: trace_id.to_be_bytes(), span_id: span_id.to_be_bytes(), sampled: flags & 1 == 1 })
    }
}

/// Parses a field of exactly `digits` lowercase hexadecimal digits.
fn parse_hex(field: &str, digits: usize) -> Option<u128> {
    // `from_str_radix` alone would also accept capitals and a leading `+`.
    if field.len() != digits || !field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u128::from_str_radix(field, 16).ok()
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace_id = u128::from_be_bytes(self.trace_id);
        let span_id = u64::from_be_bytes(self.span_id);
        write!(f, "00-{trace_id:032x}-{span_id:016x}-{:02x}", u8::from(self.sampled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0123456789abcdef0123456789abcdef";
    const SPAN: &str = "00000000000000ab";

    #[test]
    fn valid_headers_are_normalized() {
        for (version, flags, expected) in [("00", "01", "01"), ("00", "02", "00"), ("7a", "03-more", "01")] {
            let context = TraceContext::parse(&format!("{version}-{TRACE}-{SPAN}-{flags}")).unwrap();
            assert_eq!(context.to_string(), format!("00-{TRACE}-{SPAN}-{expected}"));
        }
    }

    #[test]
    fn malformed_headers_are_rejected() {
        for header in [
            String::new(),
            format!("00-{TRACE}-{SPAN}"),
            format!("00-{TRACE}-{SPAN}-01-more"),
            format!("00-{TRACE}-{SPAN}-+1"),
            format!("00-{TRACE}-{SPAN}-01").to_uppercase(),
            format!("ff-{TRACE}-{SPAN}-01"),
            format!("00-{:032}-{SPAN}-01", 0),
            format!("00-{TRACE}-{:016}-01", 0),
        ] {
            assert_eq!(TraceContext::parse(&header), None, "{header}");
        }
    }
}
