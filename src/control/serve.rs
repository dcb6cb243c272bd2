//! Limits and the response type that the control socket and the status server share.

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

/// Maximum size of a request body, in bytes.
pub(super) const MAX_BODY_SIZE: u64 = 64 * 1024;

/// Delay before retrying a failed bind.
pub(super) const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Content Security Policy of all responses. It allows inline scripts and styles and same-origin
/// requests, and forbids framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; \
    style-src 'unsafe-inline'; img-src data:; connect-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'";

/// A request handler.
pub(super) type Routes = BoxedFilter<(HttpResponse,)>;

/// An HTTP response with a text body.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HttpResponse {
    pub(super) status: StatusCode,
    pub(super) content_type: &'static str,
    pub(super) body: String,
}

impl HttpResponse {
    /// Creates a plain-text response.
    pub(super) fn text(status: StatusCode, body: impl Into<String>) -> Self {
        Self {
            status,
            content_type: "text/plain; charset=utf-8",
            body: body.into(),
        }
    }

    /// Creates an HTML response.
    pub(super) fn html(body: &str) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "text/html; charset=utf-8",
            body: body.to_owned(),
        }
    }

    /// Creates a response in the Prometheus text exposition format.
    pub(super) fn metrics(body: String) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "text/plain; version=0.0.4; charset=utf-8",
            body,
        }
    }

    /// Creates a JSON response.
    pub(super) fn json(body: String) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "application/json",
            body,
        }
    }
}

impl Reply for HttpResponse {
    fn into_response(self) -> Response {
        let mut response = Response::new(self.body.into());
        *response.status_mut() = self.status;
        for (name, value) in [
            (header::CONTENT_TYPE, self.content_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_FRAME_OPTIONS, "DENY"),
        ] {
            let value = HeaderValue::from_static(value);
            response.headers_mut().insert(name, value);
        }
        response
    }
}

/// Serves connections until the future is dropped.
pub(super) async fn serve(listener: impl Listener, routes: Routes) -> ! {
    http_server::serve(listener, routes, Some(LIMITS), &GracefulShutdown::new()).await
}
