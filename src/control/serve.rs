//! What the control socket and the status server have in common: limits, and the form of answers.

use std::time::Duration;

use hyper_util::server::graceful::GracefulShutdown;
use warp::filters::BoxedFilter;
use warp::http::{HeaderValue, StatusCode, header};
use warp::reply::{Reply, Response};

use crate::http_server::{self, Limits, Listener};

const LIMITS: Limits = Limits {
    connections: 64,
    connection_lifetime: Duration::from_secs(60),
    header_timeout: Duration::from_secs(5),
    max_header_size: 8192,
};

/// Largest request body in bytes.
pub(super) const MAX_BODY: u64 = 64 * 1024;

/// How long to wait before a port or path that is in use is tried again.
pub(super) const RETRY: Duration = Duration::from_secs(5);

/// What browsers let a page do: run what is in it, and ask this server. Nobody else may show it in a frame.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; \
    style-src 'unsafe-inline'; img-src data:; connect-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'";

/// What answers requests.
pub(super) type Routes = BoxedFilter<(Answer,)>;

/// An answer and how it is to be read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) content_type: &'static str,
    pub(super) body: String,
}

impl Answer {
    /// An answer that is plain text.
    pub(super) fn text(status: StatusCode, body: impl Into<String>) -> Self {
        Self {
            status,
            content_type: "text/plain; charset=utf-8",
            body: body.into(),
        }
    }

    /// A page for browsers.
    pub(super) fn html(body: &str) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "text/html; charset=utf-8",
            body: body.to_owned(),
        }
    }

    /// Metrics for Prometheus, in the version of its text format.
    pub(super) fn metrics(body: String) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "text/plain; version=0.0.4; charset=utf-8",
            body,
        }
    }

    /// An answer that is JSON.
    pub(super) fn json(body: String) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "application/json",
            body,
        }
    }
}

impl Reply for Answer {
    fn into_response(self) -> Response {
        let mut response = Response::new(self.body.into());
        *response.status_mut() = self.status;
        for (name, value) in [
            (header::CONTENT_TYPE, self.content_type),
            (header::CONTENT_SECURITY_POLICY, PAGE_POLICY),
            (header::X_FRAME_OPTIONS, "DENY"),
        ] {
            let value = HeaderValue::from_static(value);
            response.headers_mut().insert(name, value);
        }
        response
    }
}

/// Serves connections for as long as it is polled.
pub(super) async fn serve(listener: impl Listener, routes: Routes) -> ! {
    http_server::serve(listener, routes, Some(LIMITS), &GracefulShutdown::new()).await
}
