//! Logs the write requests of a Kubernetes client.

use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use kube::client::{Body, ClientBuilder, DynBody};
use tokio::time::Instant;
use tower::layer::layer_fn;
use tower::util::BoxService;
use tower::{BoxError, Service};

type HttpService = BoxService<Request<Body>, Response<Box<DynBody>>, BoxError>;

/// Adds a layer that logs each completed write request at debug level. The event contains the
/// method, the path, the duration, and the status if the API server responded. The event omits the
/// query string, the headers and the bodies, which can contain secrets.
pub(crate) fn log_writes(builder: ClientBuilder<HttpService>) -> ClientBuilder<HttpService> {
    builder.with_layer(&layer_fn(|service| HttpService::new(WriteLog(service))))
}

struct WriteLog(HttpService);

impl Service<Request<Body>> for WriteLog {
    type Response = Response<Box<DynBody>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.method().is_safe() {
            return self.0.call(request);
        }

        let method = request.method().clone();
        let uri = request.uri().clone();
        let started = Instant::now();

        Box::pin(self.0.call(request).inspect(move |result| {
            let status = result.as_ref().ok().map(|r| r.status().as_u16());
            tracing::debug!(
                %method,
                path = uri.path(),
                status,
                duration = ?started.elapsed(),
                "sent a write request to the Kubernetes API"
            );
        }))
    }
}
