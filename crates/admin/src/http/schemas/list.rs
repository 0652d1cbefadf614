//! The schema of a list.

use std::marker::PhantomData;

use serde_json::Value;
use utoipa::__dev::ComposeSchema;
use utoipa::ToSchema;
use utoipa::openapi::{ArrayBuilder, OneOfBuilder, Ref, RefOr, Schema};

use crate::http::response::list::Page;

/// The response schema of `Query::list_response`: an array of `T`, or a page of them if `page` is given.
pub(crate) struct Listing<T>(PhantomData<T>);

/// Not derived, because the derived schema would repeat `T` twice instead of referring to it.
impl<T: ToSchema> ComposeSchema for Listing<T> {
    fn compose(_: Vec<RefOr<Schema>>) -> RefOr<Schema> {
        let items = || ArrayBuilder::new().items(Ref::from_schema_name(T::name()));
        let page = Page::<Value>::compose(vec![items().into()]);
        OneOfBuilder::new().item(items()).item(page).into()
    }
}

impl<T: ToSchema> ToSchema for Listing<T> {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        schemas.push((T::name().into(), T::schema()));
        T::schemas(schemas);
    }
}
