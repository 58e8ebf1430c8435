//! Defines the dashboard's HTTP routes.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::stream::{try_unfold, unfold};
use tokio::task::block_in_place;
use windlass_report::live::{self, LiveRun, Section, Tab, View};

use super::access::{Access, guard};
use super::reader::RunSnapshot;
use super::registry::RunRegistry;
use super::{metrics, trace};
use crate::launcher::model_history;

/// The time between two updates of an open page.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Model files are streamed in chunks of this many bytes.
const CHUNK_BYTES: usize = 1 << 20;
const NOT_FOUND: HttpError = (
    StatusCode::NOT_FOUND,
    "no such run or file\nhint: open the dashboard's first page for a list of runs\n",
);

type HttpError = (StatusCode, &'static str);
type HttpResult = Result<Response, HttpError>;
type Runs = State<Arc<RunRegistry>>;
type Params = Query<HashMap<String, String>>;

pub(super) fn router(registry: RunRegistry, access: Access) -> Router {
    let mut router = Router::new()
        .route("/", get(overview))
        .route("/live.js", get(([(header::CONTENT_TYPE, "text/javascript")], live::SCRIPT)))
        .route("/runs/{name}/trace.json", get(trace))
        .route("/runs/{name}/models/{file}", get(model))
        .route("/api/v1/runs", get(api_runs))
        .route("/api/v1/runs/{name}", get(api_run))
        .route("/metrics", get(metrics));
    for (tab, path, _) in Tab::ALL {
        let handler =
            move |State(registry): Runs, Path(name): Path<String>, fields: Params, headers: HeaderMap| {
                page((name.clone(), tab.root()), fields, headers, move |view| {
                    Some(live::sections(&registry.run(&name)?.run, tab, view))
                })
            };
        router = router.route(&format!("/runs/{{name}}{path}"), get(handler));
    }
    router.fallback(NOT_FOUND).layer(from_fn_with_state(access, guard)).with_state(Arc::new(registry))
}

/// Runs file I/O and other slow work on a blocking thread. `None` becomes a 404 response.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Option<T> + Send + 'static,
) -> Result<T, HttpError> {
    let failed = |_| {
        (StatusCode::INTERNAL_SERVER_ERROR, "internal error\nhint: see the dashboard's terminal output\n")
    };
    tokio::task::spawn_blocking(work).await.map_err(failed)?.ok_or(NOT_FOUND)
}

fn runs(snapshots: &[Arc<RunSnapshot>]) -> Vec<&LiveRun> {
    snapshots.iter().map(|snapshot| &snapshot.run).collect()
}

async fn overview(State(registry): Runs, fields: Params, headers: HeaderMap) -> HttpResult {
    let sections = move |view: &View| {
        let (snapshots, omitted) = registry.recent();
        Some(live::overview(&runs(&snapshots), omitted, view))
    };
    page(("Windlass".into(), "./"), fields, headers, sections).await
}

/// Responds with a page or, if the client accepts server-sent events, with a stream of its changed sections.
async fn page(
    (title, root): (String, &'static str),
    Query(fields): Params,
    headers: HeaderMap,
    sections: impl FnOnce(&View) -> Option<Vec<Section>> + Clone + Send + 'static,
) -> HttpResult {
    let view = View::from_query(|name| fields.get(name).map(String::as_str));
    let render = move || sections(&view);
    if headers.get(header::ACCEPT).is_none_or(|accept| accept != "text/event-stream") {
        return Ok(Html(live::page(&title, root, &blocking(render).await?)).into_response());
    }
    let changes = unfold((render, Vec::new()), |(render, previous)| async move {
        loop {
            if !previous.is_empty() {
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
            let now = blocking(render.clone()).await.ok()?;
            let changed = Vec::from_iter(now.iter().filter(|section| !previous.contains(*section)));
            if !changed.is_empty() {
                return Some((Event::default().json_data(changed), (render, now)));
            }
        }
    });
    Ok(Sse::new(changes).keep_alive(KeepAlive::default()).into_response())
}

async fn api_runs(State(registry): Runs) -> HttpResult {
    blocking(move || Some(Json(runs(&registry.recent().0)).into_response())).await
}

async fn api_run(State(registry): Runs, Path(name): Path<String>) -> HttpResult {
    blocking(move || Some(Json(&registry.run(&name)?.run).into_response())).await
}

async fn metrics(State(registry): Runs) -> HttpResult {
    let text = blocking(move || Some(metrics::text(&runs(&registry.recent().0)))).await?;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}

async fn trace(State(registry): Runs, Path(name): Path<String>) -> HttpResult {
    blocking(move || Some(Json(trace::to_json(&*registry.run(&name)?)).into_response())).await
}

async fn model(State(registry): Runs, Path((name, file)): Path<(String, String)>) -> HttpResult {
    // Serve only listed model files, because the run directory also contains private keys.
    let find =
        move || model_history::list(&registry.directory(&name)?).into_iter().find(|model| model.name == file);
    let file = blocking(move || File::open(find()?.path).ok()).await?;
    let chunks = try_unfold(file, |file| async move {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = block_in_place(|| (&file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk));
        read.map(|bytes| (bytes > 0).then_some((chunk, file)))
    });
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(chunks)).into_response())
}
