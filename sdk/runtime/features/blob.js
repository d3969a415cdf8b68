// Installs `Blob`, `File` and `FormData`, if the pack mentions them. See ../features.js.

import { install } from "../install.js";
import { ambient } from "../sdk/ambient.js";
import { PartsBlob, PartsFile, createBlob } from "../sdk/blob.js";
import { PartsFormData } from "../sdk/form-data.js";

ambient.createBlob = createBlob;
install({ Blob: PartsBlob, File: PartsFile, FormData: PartsFormData });
