//! Python bindings for embedding tables, in this process and on the servers. NumPy's int64 ids are read as u64.

use bytemuck::cast_slice;
use numpy::{PyArray1, PyReadonlyArray1};
use parking_lot::RwLock;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use windlass_common::embedding::{self, RecordKind, Table, TableColumns, TableSpec, Tables};
use windlass_common::ids::TableId;
use windlass_common::problem::Problem;
use windlass_common::wire::RowGradients;

use crate::client::Client;
use crate::collectives::ByRank;

type Integers<'py> = PyReadonlyArray1<'py, i64>;
type Floats<'py> = PyReadonlyArray1<'py, f32>;
type Array<'py, T> = Bound<'py, PyArray1<T>>;
/// A table's index, its ids, their gradients and the learning rate.
type Update<'py> = (u32, Integers<'py>, Floats<'py>, f32);

fn unsigned<'a>(integers: &'a Integers<'_>) -> PyResult<&'a [u64]> {
    Ok(cast_slice(integers.as_slice()?))
}

fn signed(py: Python<'_>, integers: Vec<u64>) -> Array<'_, i64> {
    PyArray1::from_vec(py, integers.into_iter().map(u64::cast_signed).collect())
}

fn parse<T: serde::de::DeserializeOwned>(json: &str) -> PyResult<T> {
    serde_json::from_str(json).map_err(|error| PyValueError::new_err(error.to_string()))
}

/// The flat tensors of a table, given all of its parts.
fn tensors_of(py: Python<'_>, parts: Vec<Table>) -> PyResult<Bound<'_, PyDict>> {
    let (tensors, mut columns) = (PyDict::new(py), TableColumns::default());
    tensors.set_item("seed", signed(py, parts.iter().take(1).map(Table::seed).collect()))?;
    tensors.set_item("step", signed(py, Vec::from_iter(parts.iter().map(Table::step).max())))?;
    py.detach(|| {
        for part in parts {
            for kind in [RecordKind::Row, RecordKind::Candidate] {
                part.records(kind).for_each(|records| columns.extend(part.spec().layout(), kind, &records));
            }
        }
    });
    tensors.set_item("ids", signed(py, columns.ids))?;
    tensors.set_item("weight", PyArray1::from_vec(py, columns.weight))?;
    tensors.set_item("optimizer_state", PyArray1::from_vec(py, columns.optimizer_state))?;
    tensors.set_item("last_step", signed(py, columns.last_step))?;
    tensors.set_item("candidates", signed(py, columns.candidates.into_flattened()))?;
    Ok(tensors)
}

/// Returns the distinct ids, and for each the sum of its gradients.
#[pyfunction]
pub(crate) fn sum_duplicates<'py>(
    py: Python<'py>,
    ids: Integers<'_>,
    gradients: Floats<'_>,
    dim: usize,
) -> PyResult<(Array<'py, i64>, Array<'py, f32>)> {
    let (ids, sums) = embedding::sum_duplicates(unsigned(&ids)?, gradients.as_slice()?, dim);
    Ok((signed(py, ids), PyArray1::from_vec(py, sums)))
}

/// An embedding table in this process.
#[pyclass(frozen)]
#[derive(Debug)]
pub(crate) struct LocalTable(RwLock<Table>);

#[pymethods]
impl LocalTable {
    /// An empty table with the settings in this JSON.
    #[new]
    fn new(settings: &str, seed: i64, step: u64) -> PyResult<Self> {
        let spec: TableSpec = parse(settings)?;
        spec.check().map_err(PyValueError::new_err)?;
        Ok(Self(RwLock::new(Table::unsharded(spec, seed.cast_unsigned(), step))))
    }

    /// The number of floats of optimizer state per row.
    fn state_len(&self) -> usize {
        self.0.read().spec().layout().state_len
    }

    /// Returns the rows of these ids, end to end.
    fn lookup<'py>(&self, py: Python<'py>, ids: Integers<'_>) -> PyResult<Array<'py, f32>> {
        let ids = unsigned(&ids)?;
        Ok(PyArray1::from_vec(py, py.detach(|| self.0.read().lookup(ids))))
    }

    /// Takes one optimizer step. The ids must be distinct.
    fn update(&self, py: Python<'_>, ids: Integers<'_>, gradients: Floats<'_>, lr: f32) -> PyResult<()> {
        let (ids, gradients) = (unsigned(&ids)?, gradients.as_slice()?);
        py.detach(|| self.0.write().update(ids, gradients, lr));
        Ok(())
    }

    /// Adds rows and candidates. All arrays but `ids` and `weight` may be empty.
    fn insert(
        &self,
        ids: Integers<'_>,
        weight: Floats<'_>,
        optimizer_state: Floats<'_>,
        last_step: Integers<'_>,
        candidates: Integers<'_>,
    ) -> PyResult<()> {
        let columns = TableColumns {
            ids: unsigned(&ids)?.to_vec(),
            weight: weight.as_slice()?.to_vec(),
            optimizer_state: optimizer_state.as_slice()?.to_vec(),
            last_step: unsigned(&last_step)?.to_vec(),
            candidates: unsigned(&candidates)?.as_chunks().0.to_vec(),
        };
        let mut table = self.0.write();
        let with_hint = |problem: String| PyValueError::new_err(Problem::new(problem).lines());
        table.spec().check_room(&columns.ids).map_err(with_hint)?;
        let (layout, step) = (table.spec().layout(), table.step());
        table.insert(RecordKind::Row, &columns.row_records(layout, step));
        table.insert(RecordKind::Candidate, &columns.candidate_records(layout));
        Ok(())
    }

    /// Returns the table's flat tensors by name.
    fn tensors<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let snapshot = self.0.read().snapshot();
        tensors_of(py, vec![snapshot])
    }
}

/// The embedding tables of a run, by their index in the plan.
#[pyclass(frozen)]
#[derive(Debug)]
pub(crate) struct ServerTables(pub(crate) Py<Client>);

fn gradients_of(updates: &[Update<'_>]) -> PyResult<Vec<RowGradients>> {
    let convert = |(table, ids, gradients, lr): &Update<'_>| {
        let (ids, gradients) = (unsigned(ids)?.to_vec(), gradients.as_slice()?.to_vec());
        Ok(RowGradients { table: TableId(*table), learning_rate: Some(*lr), ids, gradients })
    };
    updates.iter().map(convert).collect()
}

#[pymethods]
impl ServerTables {
    /// Describes the first of the run's tables that differs from those in this JSON, and its counterpart.
    fn first_difference(&self, settings: &str) -> PyResult<Option<(String, String)>> {
        Ok(self.0.get().plan.model.first_table_difference(&parse::<Vec<TableSpec>>(settings)?))
    }

    /// Takes ids for each of several tables, and returns the rows of each, end to end.
    fn lookup<'py>(
        &self,
        py: Python<'py>,
        wanted: Vec<(u32, Integers<'_>)>,
    ) -> PyResult<Vec<Array<'py, f32>>> {
        let wanted = wanted.iter().map(|(table, ids)| Ok((TableId(*table), unsigned(ids)?)));
        let wanted = wanted.collect::<PyResult<Vec<_>>>()?;
        let rows = self.0.get().wait(py, |client| client.lookup(&wanted))?;
        Ok(rows.into_iter().map(|rows| PyArray1::from_vec(py, rows)).collect())
    }

    /// Adds row gradients to the next push.
    fn attach(&self, py: Python<'_>, updates: Vec<Update<'_>>) -> PyResult<()> {
        let gradients = gradients_of(&updates)?;
        self.0.get().call(py, |joined| joined.client.attach_rows(gradients))
    }

    /// Takes a step with the sum of all workers' row gradients. Returns what `Client.gather` does.
    fn update<'py>(
        &self,
        py: Python<'py>,
        updates: Vec<Update<'_>>,
        tag: &str,
    ) -> PyResult<(ByRank<'py>, u8)> {
        let gradients = gradients_of(&updates)?;
        Ok(self.0.get().by_rank(py, self.0.get().wait(py, |client| client.update_rows(gradients, tag))?))
    }

    /// Downloads a table, and returns its flat tensors by name.
    fn tensors<'py>(&self, py: Python<'py>, table: u32) -> PyResult<Bound<'py, PyDict>> {
        tensors_of(py, self.0.get().wait(py, |client| client.fetch_table(TableId(table)))?)
    }

    /// As `Client.publish` without state, and at the same moment replaces these tables.
    fn publish(
        &self,
        py: Python<'_>,
        values: Vec<Floats<'_>>,
        tables: Vec<(u32, Py<LocalTable>)>,
    ) -> PyResult<()> {
        let values = values.iter().map(|piece| piece.as_slice()).collect::<Result<Vec<_>, _>>()?;
        let tables: Tables =
            tables.iter().map(|(index, table)| (TableId(*index), table.get().0.read().snapshot())).collect();
        self.0.get().wait(py, |client| client.publish_with_tables(&values, None, &tables))
    }
}
