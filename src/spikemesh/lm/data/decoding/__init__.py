"""Turn the bytes of a dataset's file into documents. `lm.data.formats` chooses the bytes and the decoder.

encoding       checks that bytes are text in UTF-8
plain_text     cuts text at its separators
tables         decodes JSON and pyarrow's batches, within the limits of all decoders
csv_tables     decodes CSV and TSV
parquet_pages  counts what Parquet will cost before it is decoded
arrow_batches  does the same for compressed Arrow
rows           chooses the columns of a table, and reads examples from several of them
conversations  prepares chats for a template, or formats them as plain text
"""
