// The files in this folder are compiled but never run. tests/typescript/test_types.py compiles them as a consumer would.

type Equal<A, B> = (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;

/** `typeOf(value).is<T>()` compiles only if the type is exactly `T`. In particular, `any` equals only `any`. */
export declare function typeOf<Actual>(value: Actual): {
  is<Expected>(...mismatch: Equal<Actual, Expected> extends true ? [] : [actual: Actual]): void;
};

// @ts-expect-error: a wider type is a mismatch
typeOf('acme' as string).is<string | null>();
// @ts-expect-error: so is any
typeOf(JSON.parse('1')).is<number>();
