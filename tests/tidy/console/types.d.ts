// The types that the console's JSDoc comments refer to. `npm test` generates openapi.d.ts from the API's description.

import type { components, paths } from "./openapi";

type Json<Message> = Message extends { content: { "application/json": infer Content } } ? Content : never;
type Operation<Method extends string, Path extends keyof paths> = paths[Path][Lowercase<Method> & keyof paths[Path]];
/** Rejects every property if `T` has none, whereas `{}` would accept any. */
type Closed<T> = [keyof T] extends [never] ? Record<string, never> : T;
/** The generator writes `never` for parameters that an operation does not have. */
type Part<T> = [NonNullable<T>] extends [never] ? {} : NonNullable<T>;
/** An optional parameter that is null is left out of the request. */
type Omittable<T> = { [Key in keyof T]: undefined extends T[Key] ? T[Key] | null : T[Key] };
/** The keys of all members of a union. */
type Keys<T> = T extends unknown ? keyof T : never;

declare global {
  /** A named type of the API. */
  type Schema<Name extends keyof components["schemas"]> = components["schemas"][Name];

  /** The paths that have an operation with this method. */
  type PathFor<Method extends string> = {
    [Path in keyof paths]: Operation<Method, Path> extends { responses: unknown } ? Path : never;
  }[keyof paths];

  /** An operation's path and query parameters, in one object. */
  type Params<Method extends string, Path extends keyof paths> =
    Operation<Method, Path> extends { parameters: { path?: infer InPath; query?: infer InQuery } }
      ? Closed<Part<InPath> & Omittable<Part<InQuery>>>
      : never;

  type RequestBody<Method extends string, Path extends keyof paths> =
    Operation<Method, Path> extends { requestBody?: infer Body } ? Json<Body> : never;

  /** The body of an operation's successful response. */
  type Reply<Method extends string, Path extends keyof paths> =
    Operation<Method, Path> extends { responses: infer All } ? Json<All[keyof All & (200 | 201 | 202)]> : never;

  type Get = <Path extends PathFor<"GET">>(
    path: Path,
    parameters?: Params<"GET", Path>,
    signal?: AbortSignal,
  ) => Promise<Reply<"GET", Path>>;

  type Listen = <Path extends PathFor<"GET">>(
    path: Path,
    parameters: Params<"GET", Path>,
    signal: AbortSignal,
  ) => AsyncGenerator<{ event: string; id?: string; data: any }>;

  type Post = <Path extends PathFor<"POST">>(
    path: Path,
    parameters: Params<"POST", Path>,
    body?: RequestBody<"POST", Path>,
  ) => Promise<Reply<"POST", Path>>;

  type Send = <Method extends "POST" | "PUT" | "PATCH" | "DELETE", Path extends PathFor<Method>>(
    method: Method,
    path: Path,
    parameters: Params<Method, Path>,
    body?: RequestBody<Method, Path>,
  ) => Promise<Reply<Method, Path>>;

  /** What a view receives. Its `get` is aborted when the user navigates away. */
  type View = {
    id: string;
    path: string;
    query: URLSearchParams;
    get: Get;
    ready: Promise<Schema<"Readiness">>;
    refresher: { soon(): void; isPaused: boolean };
  };

  /** An object of named options that the API knows nothing about. */
  type Options = Record<string, any>;

  /** A table column: its header, a function that renders a row's cell, and its CSS class. */
  type Column<Row> = [header: string | Node, cell: (row: Row) => unknown, className?: string];
  /** The columns of a table, of which the falsy ones are left out. */
  type ColumnsOf<Row> = (Column<Row> | false | null | undefined)[];
  type Columns<Name extends keyof components["schemas"]> = ColumnsOf<Schema<Name>>;

  /** An input of a form, which is named after the parameter or property that it sets. */
  type Input<Name = string> = { name: Name } & Options;
  /** The inputs of a list's filter form. */
  type Filters<Path extends PathFor<"GET">> = Input<keyof Params<"GET", Path> & string>[];
  /** The inputs of a dialog that fill the body of a request. */
  type Fields<Method extends string, Path extends PathFor<Method>> = Input<Keys<RequestBody<Method, Path>>>[];

  // The subject of this check is the API. Elements that are found by selector stay untyped, which avoids casts.
  interface ParentNode {
    querySelector(selectors: string): any;
    querySelectorAll(selectors: string): NodeListOf<any>;
  }

  // TypeScript does not declare this yet.
  interface JSON {
    rawJSON(text: string): unknown;
  }
}
