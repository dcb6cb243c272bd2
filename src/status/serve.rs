//! Limits and the response type that the control socket and the status server share.

use std::time::Duration;

use hyper_util::server::graceful::GracefulShutdown;
use prometheus_client::encoding::prometheus_text;
use warp::filters::BoxedFilter;
use warp::http::{HeaderValue, StatusCode, header};
use warp::reply::{Reply, Response};
use weave_common::http_server::{self, Limits, Listener};
use weave_common::throttle::Throttle;

const LIMITS: Limits = Limits {
    connections: 64,
    connection_lifetime: Duration::from_secs(60),
    header_timeout: Duration::from_secs(5),
    max_header_size: 8192,
    throttle: None,
};

/// Maximum size of a request body, in bytes. `weave remove` needs 35 for each of up to 8,192 peers.
pub(crate) const MAX_BODY_SIZE: u64 = 512 * 1024;

/// Delay before retrying a failed bind.
pub(crate) const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Content Security Policy of all responses. It allows inline scripts and styles and same-origin
/// requests, and forbids framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; \
    style-src 'unsafe-inline'; img-src data:; connect-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'";

/// A request handler.
pub(crate) type Routes = BoxedFilter<(HttpResponse,)>;

/// An HTTP response with a text body.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HttpResponse {
    pub(crate) status: StatusCode,
    pub(crate) content_type: &'static str,
    pub(crate) body: String,
}

impl HttpResponse {
    /// Creates a plain-text response.
    pub(crate) fn text(status: StatusCode, body: impl Into<String>) -> Self {
        Self {
            status,
            content_type: "text/plain; charset=utf-8",
            body: body.into(),
        }
    }

    /// Creates an HTML response.
    pub(crate) fn html(body: &str) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "text/html; charset=utf-8",
            body: body.to_owned(),
        }
    }

    /// Creates a response in the Prometheus text exposition format.
    pub(crate) fn metrics(body: String) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: prometheus_text::CONTENT_TYPE,
            body,
        }
    }

    /// Creates a JSON response.
    pub(crate) fn json(body: String) -> Self {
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

/// Serves connections until the future is dropped. Untrusted clients need a `throttle`.
pub(crate) async fn serve(
    listener: impl Listener,
    routes: Routes,
    throttle: Option<Throttle>,
) -> ! {
    let limits = Limits { throttle, ..LIMITS };
    http_server::serve(listener, routes, Some(limits), &GracefulShutdown::new()).await
}

/// Like [`serve`], for a monitoring system that keeps one connection for each host of the mesh.
pub(crate) async fn serve_many(listener: impl Listener, routes: Routes, throttle: Throttle) -> ! {
    let limits = Limits {
        connections: 2048,
        throttle: Some(throttle),
        ..LIMITS
    };
    http_server::serve(listener, routes, Some(limits), &GracefulShutdown::new()).await
}
