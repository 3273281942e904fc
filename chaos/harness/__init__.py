"""Start real nodes, put load on them and check the result. The chaos suite and the tests share this package."""
