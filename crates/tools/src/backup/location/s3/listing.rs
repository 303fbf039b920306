//! Removes the entries from a listing that `object_store` can't represent, such as `a//b`. It would fail the whole listing,
//! so one such object would keep all backups from being restored. No file of a backup has such a name.

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::path::Path;

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Filter(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Filter(HttpClient);

#[async_trait::async_trait]
impl HttpService for Filter {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let response = self.0.execute(request).await?;
        if !is_listing || !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let xml = String::from_utf8_lossy(&body.bytes().await?).into_owned();
        let xml = retain_valid(&retain_valid(&xml, "Contents", "Key"), "CommonPrefixes", "Prefix");
        Ok(HttpResponse::from_parts(head, xml.into()))
    }
}

/// Removes each `element` whose `field` is no valid path. A name can't contain a tag, because XML escapes its `<`.
fn retain_valid(xml: &str, element: &str, field: &str) -> String {
    let start = format!("<{element}>");
    let end = format!("</{element}>");
    let field_start = format!("<{field}>");
    let mut kept = String::new();
    let mut rest = xml;
    while let Some((before, (entry, after))) =
        rest.split_once(&start).and_then(|(before, rest)| Some((before, rest.split_once(&end)?)))
    {
        kept += before;
        let name = entry.split_once(&field_start).and_then(|(_, name)| name.split('<').next());
        // The library drops a slash at either end, so such an object would pass for another one.
        let is_alias = |name: &str| element == "Contents" && name.trim_matches('/') != name;
        if name.is_some_and(|name| is_valid(name) && !is_alias(name)) {
            kept.extend([start.as_str(), entry, end.as_str()]);
        }
        rest = after;
    }
    kept + rest
}

fn is_valid(escaped: &str) -> bool {
    // Servers write quotes and control characters as numbers. The prefix of the target may have quotes.
    let unquoted = ["&#34;", "&#39;", "&#x22;", "&#x27;"]
        .iter()
        .fold(escaped.to_string(), |text, quote| text.replace(quote, "'"));
    !unquoted.contains("&#") && Path::parse(unquoted).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_names_remain() {
        let entry = |key: &str| format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>");
        let listing =
            |keys: &[&str]| format!("<List>{}</List>", keys.iter().map(|key| entry(key)).collect::<String>());
        let all = listing(&["a//b", "a/1.data", "a/1.data/", "a/../b", "a/&#x1;", "a/\t", "it&#39;s/2.data"]);
        assert_eq!(retain_valid(&all, "Contents", "Key"), listing(&["a/1.data", "it&#39;s/2.data"]));
    }
}
