//! Embeds the files of `console/`.

/// The page loads and calls only its own node, can't be framed, and can't turn a string into HTML or code.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

pub(super) struct File {
    name: &'static str,
    pub content: &'static [u8],
}

macro_rules! files {
    ($($name:literal)+) => {
        &[$(File { name: concat!("/console/", $name), content: include_bytes!(concat!("../../../console/", $name)) }),+]
    };
}

pub(super) const FILES: &[File] = files! {
    "index.html" "icon.svg" "theme.css" "style.css"
    "main.js" "api.js" "bytes.js" "chart.js" "dom.js" "format.js" "problems.js" "session.js" "widgets.js"
    "views/overview.js" "views/cluster.js" "views/node-change.js" "views/keys.js" "views/record.js"
    "views/usage.js" "views/users.js"
};

impl File {
    pub fn path(&self) -> &'static str {
        if self.name.ends_with(".html") { "/" } else { self.name }
    }

    pub fn content_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        }
    }
}
