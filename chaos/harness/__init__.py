"""Start real nodes, put load on them and replay their log. The chaos suite and the tests share this package."""
