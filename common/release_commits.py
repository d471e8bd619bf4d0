"""The commits of the earlier releases, from which a clone can build them."""

COMMITS = {
    "0.1.0": "5dd9990d05481a1641f4b9ad7d3ac57480685454",
    "0.2.0": "2d99656c274e87a66da7c5843631400dfe215ffc",
    "0.3.0": "9a0b1bb7ee6195c659cfee68183a2959dcd86e25",
    "0.4.0": "f8d3bb660c81ea9def8ac48951d71b66b3b86197",
    "0.5.0": "bee124d0ceef4b6c10388cad4d9efb9179922d03",
    "0.6.0": "6d2ac708fb48438b6873fd181fe2ffc484f6917f",
    "0.7.0": "d17cca237adff5f6d51dfb3eeb7f8d1d49d9cbfa",
    "0.8.0": "542bd01a096551755d0ff67368305edbf0a9e1b2",
}
