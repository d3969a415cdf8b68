//! Builds multipart bodies (RFC 7578) for [`Request::multipart`](crate::Request::multipart).
//!
//! The host may run a flow again from the start, which is a *replay*, and the flow must then build the same request. So
//! the boundary is a hash of the parts, and not random.

use crate::Body;

/// A `multipart/form-data` body, whose parts may be blobs.
///
/// ```
/// # use forebay_sdk::{Blob, Context, Failure, Multipart};
/// # async fn flow(ctx: &Context, recording: Blob) -> Result<(), Failure> {
/// let form = Multipart::new().text("language", "en").file("file", "call.mp3", "audio/mpeg", recording);
/// ctx.destination("speech").post("/transcriptions").multipart(form).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct Multipart {
    subtype: &'static str,
    /// Each starts with its headers.
    parts: Vec<Body>,
}

impl Default for Multipart {
    fn default() -> Self {
        Self { subtype: "form-data", parts: Vec::new() }
    }
}

impl Multipart {
    /// Creates a body without parts.
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces `form-data` in the content type, for example with `related` or `mixed`.
    pub fn subtype(self, subtype: &'static str) -> Self {
        Self { subtype, ..self }
    }

    /// Adds a text field.
    pub fn text(self, name: &str, value: impl Into<String>) -> Self {
        self.add(name, None, None, value.into().into())
    }

    /// Adds a part that has a content type but is not a file, such as JSON metadata.
    pub fn part(self, name: &str, content_type: &str, body: impl Into<Body>) -> Self {
        self.add(name, None, Some(content_type), body.into())
    }

    /// Adds a file.
    pub fn file(self, name: &str, file_name: &str, content_type: &str, body: impl Into<Body>) -> Self {
        self.add(name, Some(file_name), Some(content_type), body.into())
    }

    fn add(mut self, name: &str, file_name: Option<&str>, content_type: Option<&str>, body: Body) -> Self {
        let mut headers = format!("Content-Disposition: form-data; name={}", quote(name));
        if let Some(file_name) = file_name {
            headers += &format!("; filename={}", quote(file_name));
        }
        if let Some(content_type) = content_type {
            headers += &format!("\r\nContent-Type: {}", escape_line_breaks(content_type));
        }
        let mut part = Body::from(headers + "\r\n\r\n");
        part.append(body);
        self.parts.push(part);
        self
    }

    /// Returns the value of the `content-type` header, and the body. Equal parts give equal results.
    pub fn encode(self) -> (String, Body) {
        let boundary = self.boundary();
        let mut body = Body::default();
        for part in self.parts {
            body.append(format!("--{boundary}\r\n"));
            body.append(part);
            body.append("\r\n");
        }
        body.append(format!("--{boundary}--\r\n"));
        (format!("multipart/{}; boundary={boundary}", self.subtype), body)
    }

    /// Derives a boundary from the parts, because a replay must build the same request.
    ///
    /// The boundary must not occur in a part. Blobs, which are bodies that stay in the host's object store, are not
    /// read to check that. The boundary depends on their IDs, which whoever supplied their content did not know.
    fn boundary(&self) -> String {
        // The offset basis of FNV-1a.
        let mut hash = 0xcbf2_9ce4_8422_2325;
        for part in &self.parts {
            hash = part.blobs.iter().fold(fnv1a(hash, &part.bytes), |hash, (_, blob)| fnv1a(hash, blob.id.as_bytes()));
        }
        loop {
            let boundary = format!("forebay-{hash:016x}");
            if self.parts.iter().all(|part| memchr::memmem::find(&part.bytes, boundary.as_bytes()).is_none()) {
                return boundary;
            }
            hash = fnv1a(hash, boundary.as_bytes());
        }
    }
}

fn fnv1a(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// Quotes a name as browsers do. A backslash is encoded too, because some parsers let it escape the closing quote.
fn quote(name: &str) -> String {
    format!("\"{}\"", escape_line_breaks(name).replace('"', "%22").replace('\\', "%5C"))
}

fn escape_line_breaks(text: &str) -> String {
    text.replace('\r', "%0D").replace('\n', "%0A")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::blob;

    #[test]
    fn names_are_escaped_and_blobs_stay_references() {
        let form = Multipart::new().text("a\"\r\nb", "1").file("f", "ü\\", "x/y\r\nz: 1", blob("file").range(1..));
        let (content_type, body) = form.clone().encode();
        assert_eq!(form.encode(), (content_type.clone(), body.clone()));
        assert_eq!(body.blobs.len(), 1);

        let boundary = content_type.strip_prefix("multipart/form-data; boundary=").unwrap();
        let expected = "--B\r\nContent-Disposition: form-data; name=\"a%22%0D%0Ab\"\r\n\r\n1\r\n\
            --B\r\nContent-Disposition: form-data; name=\"f\"; filename=\"ü%5C\"\r\n\
            Content-Type: x/y%0D%0Az: 1\r\n\r\nile\r\n--B--\r\n";
        assert_eq!(String::from_utf8(body.into()).unwrap().replace(boundary, "B"), expected);
    }

    #[test]
    fn nested_body_has_another_boundary() {
        let (inner_type, inner) = Multipart::new().text("a", "1").encode();
        assert_ne!(Multipart::new().part("a", &inner_type, inner).encode().0, inner_type);
    }
}
